"""Stores Raft logs of this release in `tests/releases`, where each later one must replay them.

    PYTHONPATH=tests .venv/bin/python -m support.releases.freeze_logs

There are two kinds. Long chats show a change of any threshold. Of the logs that the other tests
produce, those are kept that reach a branch of the code which no shorter log reaches.
"""

import lzma
import os
import resource
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from sys import monitoring
from types import CodeType
from typing import get_args

import msgspec

from context_node import __version__
from context_node.state.shard.commands import Command, decode_command, encode_command
from context_node.state.shard.file_state import MoveFile, StoreChunk
from context_windows.compaction.revisions import REVISION
from support.releases.frozen import RELEASES
from support.releases.logs import FILE_NAME, Entry, FrozenLog, digests, under_revision
from support.releases.long_chats import long_chats

MEMORY_BYTES_MAX = 3 << 30


def main() -> None:
    path = RELEASES / ".".join(__version__.split(".")[:2]) / FILE_NAME
    if path.exists():
        raise SystemExit(f"{path} exists. The data of a release never changes.")
    with tempfile.TemporaryDirectory() as folder:
        # Only slow tests use some types of command.
        options = "-m 'not full' -p support.releases.log_recorder --ignore tests/releases"
        command = ["make", "test", f"ARGS={options}"]
        subprocess.run(command, env={**os.environ, "RECORDED_LOGS": folder}, check=True)
        freeze(Path(folder), path)


def freeze(recorded: Path, path: Path) -> None:
    # A log without the state that its test began with may take any amount of memory.
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    logs = dict(long_chats())
    reached = set().union(*map(branches_of, logs.values()))
    # Each candidate keeps only its new branches. All of them together would take gigabytes.
    candidates = [(name, log, branches - reached) for name, log, branches in replayable(recorded)]
    while candidates := [each for each in candidates if each[2]]:
        name, entries, new = max(candidates, key=lambda each: len(each[2]) / (20 + len(each[1])))
        logs[name] = entries
        reached |= new
        candidates = [(name, log, branches - new) for name, log, branches in candidates]
    if missing := set(get_args(Command)) - reached:
        raise SystemExit(f"No test has applied these commands: {missing}")
    frozen = [FrozenLog(name, entries, digests(entries)) for name, entries in logs.items()]
    path.write_bytes(lzma.compress(msgspec.msgpack.encode(frozen)))
    print(f"Wrote {len(logs)} logs with {sum(map(len, logs.values()))} entries to {path}.")


def replayable(recorded: Path) -> Iterator[tuple[str, list[Entry], set[object]]]:
    for file in sorted(recorded.iterdir()):
        try:
            log = msgspec.msgpack.decode(file.read_bytes(), type=list[Entry])
            entries = [under_revision(entry, REVISION) for entry in with_moved_file(log)]
            yield f"recorded {file.name}", entries, branches_of(entries)
        except Exception as error:  # The test began with a state, or forged its commands.
            print(f"Left out {file.name}: {error!r:.100}")


def with_moved_file(log: list[Entry]) -> list[Entry]:
    """Add the move of a file to object storage, whose own test has too large a log."""
    for _, data in reversed(log):
        if type(chunk := decode_command(data)) is StoreChunk:
            return [*log, (log[-1][0] + 1, encode_command(MoveFile(0, chunk.digest, "object")))]
    return log


def branches_of(entries: list[Entry]) -> set[object]:
    """The types of a log's commands, and the lines and branches that applying it reaches."""
    reached: set[object] = {type(decode_command(data)) for _, data in entries}

    def note(code: CodeType, *place: int) -> object:
        file = code.co_filename
        if "/context_windows/" in file or "/context_node/state/" in file:
            reached.add((file, code.co_firstlineno, code.co_name, *place))
        return monitoring.DISABLE  # Each place is reported once, so the log runs at full speed.

    events = monitoring.events.LINE, monitoring.events.BRANCH_LEFT, monitoring.events.BRANCH_RIGHT
    monitoring.use_tool_id(monitoring.COVERAGE_ID, __name__)
    try:
        for event in events:
            monitoring.register_callback(monitoring.COVERAGE_ID, event, note)
        monitoring.set_events(monitoring.COVERAGE_ID, sum(events))
        monitoring.restart_events()
        digests(entries)
    finally:
        monitoring.free_tool_id(monitoring.COVERAGE_ID)
    return reached


if __name__ == "__main__":
    main()
