"""Lets the tests keep their temporary files in memory.

Each start of a node syncs dozens of files, which was a sixth of the time of `make test`. No test
can tell whether a sync has reached a real disk: power cuts are simulated. The long tests use the
disk.
"""

import os
import tempfile

MEMORY = "/dev/shm"
FREE_BYTES_MIN = 2 << 30


def keep_temporary_files_in_memory() -> None:
    """For this process and its children. Does nothing if the user has set TMPDIR, or if the folder
    is missing, too small (as in a container) or cannot hold programs."""
    if "TMPDIR" in os.environ or not os.access(MEMORY, os.W_OK):
        return
    found = os.statvfs(MEMORY)
    if found.f_bavail * found.f_frsize >= FREE_BYTES_MIN and not found.f_flag & os.ST_NOEXEC:
        os.environ["TMPDIR"] = tempfile.tempdir = MEMORY
