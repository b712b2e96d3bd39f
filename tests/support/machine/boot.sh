#!/bin/sh
# Becomes the systemd of `systemd.py`. It runs as PID 1 in new namespaces.
#
#   boot.sh EMPTY_FOLDER [HOST_FOLDER MOUNT_POINT]…
set -eu
[ $$ = 1 ]

# The root is the host's, but all changes go to memory.
mount -t tmpfs tmpfs "$1"
cd "$1"
shift
mkdir changes work root
mount -t overlay -o lowerdir=/,upperdir=changes,workdir=work overlay root
cd root

# These start empty, so that none of the host's services, mounts or containers come along.
for folder in dev run tmp etc/systemd/system var/lib/containers \
  lib/systemd/system-generators lib/systemd/system/*.wants; do
  mkdir -p "$folder"
  mount -t tmpfs -o mode=755 tmpfs "$folder"
done
chmod 1777 tmp
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev/
ln -s pts/ptmx dev/ptmx
rm -f etc/resolv.conf
cp /etc/resolv.conf etc/
while [ $# -gt 0 ]; do
  mkdir -p "./$2"
  mount --bind "$1" "./$2"
  shift 2
done

# The kernel's settings are shared with the host, except those of the network.
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup

pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
systemctl --root=/ --quiet add-wants multi-user.target systemd-journald.service
systemctl --root=/ --quiet mask systemd-journald-audit.socket systemd-tmpfiles-setup.service \
  systemd-remount-fs.service
exec env -i container=test /lib/systemd/systemd --unit=multi-user.target
