"""Raft logs of a release, with digests of what that release made of them.

A later build must get the same digests, or its replicas would differ from those of the release
during a rolling upgrade (W5).
"""

import lzma
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import msgspec
from msgspec.structs import replace

from context_node.jobs.backup.offline.repair import Replay
from context_node.state.api.results import CommandResult, ErrorResult
from context_node.state.records import record_encoder
from context_node.state.shard.commands import ContextWrite, decode_command, encode_command
from context_node.storage.databases.state_store import StateOptions, StateStore

FILE_NAME = "logs.msgpack.xz"
_encode = record_encoder(CommandResult)

Entry = tuple[int, bytes]
"""An index and an encoded command."""


class FrozenLog(msgspec.Struct, frozen=True):
    name: str
    entries: list[Entry]
    digests: list[bytes]


def read_logs(release: Path) -> list[FrozenLog]:
    """Read a release's logs. A further file may have the commands that the first one lacks."""
    logs: list[FrozenLog] = []
    for path in sorted(release.glob(f"*{FILE_NAME}")):
        logs += msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[FrozenLog])
    return logs


def differences(logs: Iterable[FrozenLog]) -> Iterator[str]:
    """Yield a sentence for each log that this build applies otherwise than its release did."""
    for log in logs:
        # The replay ends at the first difference. Later entries were made for another state, and
        # may never finish on this one.
        for at, (now, then) in enumerate(zip(_replay(log.entries), log.digests, strict=True)):
            if now != then:
                where = "in its rows" if at == len(log.entries) else f"after {at + 1} entries"
                yield f"{log.name} differs {where}"
                break


def digests(entries: Iterable[Entry], *, restarts: bool = False) -> list[bytes]:
    """Apply a log to a new database. Returns a digest of each entry's result and window, and last
    the digest of all rows that replicas compare. With `restarts`, each entry gets a new machine."""
    return list(_replay(entries, restarts=restarts))


def _replay(entries: Iterable[Entry], *, restarts: bool = False) -> Iterator[bytes]:
    options = StateOptions(synchronous="OFF", has_index=False)
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(StateStore(f"{folder}/state.db", 0, options)) as store,
    ):
        replay = Replay(store)
        for index, data in entries:
            result = replay.apply(index, command := decode_command(data))
            # The wording of an error is not stored, so it may change.
            digest = sha256(_encode(result.code if type(result) is ErrorResult else result))
            context = isinstance(command, ContextWrite) and replay._context(command.context_id)
            for item in context.window.items if context else ():
                digest.update(b"%d%b" % (item.tokens, item.body))
            yield digest.digest()[:4]
            if restarts:
                replay.flush()
                replay = Replay(store)
        replay.flush()
        yield store.digest().digest


def under_revision(entry: Entry, revision: int) -> Entry:
    """The entry as a leader would have proposed it under this revision of the rules."""
    index, command = entry[0], decode_command(entry[1])
    if isinstance(command, ContextWrite):
        command = replace(command, rules=replace(command.rules, compaction_revision=revision))
    return index, encode_command(command)
