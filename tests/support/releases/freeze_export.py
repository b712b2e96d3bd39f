"""Stores the export that a release makes of its frozen volume.

PYTHONPATH=tests .venv/bin/python -m support.releases.freeze_export RELEASE
"""

import gzip
import sys
import tempfile
from pathlib import Path

from support.archive.postgres import postgres_server
from support.nodes.processes import COMMAND, running_process
from support.releases.builds import COMMITS, program_of
from support.releases.clusters import run_release
from support.releases.frozen import RELEASES, Release, assert_reads


def main(name: str) -> None:
    release = Release(RELEASES / name)
    if release.export.exists():
        raise SystemExit(f"{release.export} exists. The data of a release never changes.")
    program = program_of(name) if name in COMMITS else COMMAND  # A new release is this checkout.
    with tempfile.TemporaryDirectory() as scratch, postgres_server() as postgres:
        data, written = release.unpack("data", Path(scratch)), Path(scratch, "export.jsonl")
        release.load_archive(postgres.dsn)
        words = [*program, "dev", "--port", "0", "--shards", "2", "--data-dir", str(data)]
        with running_process(words, cwd=None, CONTEXTSTORE_ARCHIVE_POSTGRES=postgres.dsn) as node:
            assert_reads(node.url, release.json("reads"))
            run_release(program, "export", str(written), "--url", node.url)
        release.export.write_bytes(gzip.compress(written.read_bytes(), mtime=0))
    print(f"Wrote {release.export}. Commit it.")


if __name__ == "__main__":
    main(sys.argv[1])
