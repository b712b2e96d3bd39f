#!/bin/sh
# Replaces the data of contextstore.service with a backup, by default the newest. Run it as root:
#
#   restore.sh [NAME]
#
# After a failure, run it again. To give up, delete /etc/contextstore-restore.env and restart the node.
set -eu
PATH=/opt/contextstore/bin:$PATH
data=/var/lib/contextstore/
backups=/var/lib/contextstore-backups/
DESTINATION=$backups
set -a
# As in the units, so that the restored node replaces the old one and carries on with its backups.
CONTEXTSTORE_SITE=$(cat /etc/machine-id)
. /etc/contextstore-backup.env
set +a

# The scheduled backups must be able to replace the files that root writes.
trap '[ ! -d $backups ] || chown -R --reference=$backups $backups' EXIT
trap 'exit 130' HUP INT TERM

# Nothing is deleted without a usable backup. Exit code 3 means that it lacks only corrupt files.
contextstore backup verify "$DESTINATION" ${1:+"--name=$1"} || [ $? = 3 ]

# While this file exists, the node accepts only the admin key, and no backups are made.
(umask 077; cat > /etc/contextstore-restore.env) <<END
CONTEXTSTORE_API_KEYS=$CONTEXTSTORE_API_KEY=read+write+admin
CONTEXTSTORE_API_KEYS_FILE=
END
systemctl stop contextstore contextstore-backup contextstore-erasures

# Only the data has the records of the last minutes' erasures.
if [ -n "$(ls $data/state 2>/dev/null)" ]; then
  contextstore backup erasures "$DESTINATION" --from-data-dir $data
fi
[ ! -d $data ] || find $data -mindepth 1 -delete

systemctl start contextstore
contextstore backup restore "$DESTINATION" ${1:+"--name=$1"}
rm /etc/contextstore-restore.env
systemctl restart contextstore
