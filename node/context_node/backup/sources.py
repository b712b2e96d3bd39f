"""Where the rows of a backup come from: the nodes of a cluster, or their data directories."""

from typing import Any, Final, Protocol

import msgspec

from context_node.backup.manifest import Versions
from context_node.backup.pages import (
    ArchivedQuery,
    ErasuresQuery,
    FileQuery,
    Listing,
    ListQuery,
    Query,
    RowsQuery,
    RowsResponse,
    ShardState,
    StateQuery,
    Want,
)
from context_node.backup.parts import PackedMessage
from context_node.storage.state.audit import NumberedEvent


class Origin(msgspec.Struct, frozen=True):
    """The cluster that is backed up. `now_ms` is its time, in Unix milliseconds."""

    cluster_id: str
    shards: int
    now_ms: int
    versions: Versions = Versions()


class Source(Protocol):
    """The state databases of a cluster."""

    async def ask(self, shard: int, query: Query, index_min: int | None) -> bytes:
        """`pages.read_page` of a database that has applied entry `index_min`; with None, all
        entries that were acknowledged before the call. Raises `BackupError`."""
        ...


_STATE: Final = msgspec.msgpack.Decoder(tuple[int, ShardState])
_LISTING: Final = msgspec.msgpack.Decoder(tuple[int, Listing])
_ROWS: Final = msgspec.msgpack.Decoder(tuple[int, list[RowsResponse]])
_ERASURES: Final = msgspec.msgpack.Decoder(tuple[int, list[NumberedEvent]])
_ARCHIVED: Final = msgspec.msgpack.Decoder(tuple[int, list[PackedMessage] | None])
_FILE: Final = msgspec.msgpack.Decoder(tuple[int, bytes | None])


class ShardReader:
    """Asks a source about one shard; `pages` describes the queries. Any replica may respond, but
    no response is older than the one before. Methods raise `BackupError`."""

    def __init__(self, source: Source, shard: int) -> None:
        self._source = source
        self._shard = shard
        self._index: int | None = None

    async def state(self) -> ShardState:
        """The first call sees all writes that were acknowledged before it."""
        state: ShardState = await self._ask(StateQuery(), _STATE)
        return state

    async def listing(self, after: int, below: int) -> Listing:
        listing: Listing = await self._ask(ListQuery(after, below), _LISTING)
        return listing

    async def rows(self, wants: list[Want]) -> list[RowsResponse]:
        responses: list[RowsResponse] = await self._ask(RowsQuery(wants), _ROWS)
        return responses

    async def archived(self, ordinal: int, first: int, last: int) -> list[PackedMessage] | None:
        found: list[PackedMessage] | None = await self._ask(
            ArchivedQuery(ordinal, first, last), _ARCHIVED
        )
        return found

    async def file(self, ordinal: int, digest: bytes, start: int) -> bytes | None:
        found: bytes | None = await self._ask(FileQuery(ordinal, digest, start), _FILE)
        return found

    async def erasures(self, first: int) -> list[NumberedEvent]:
        events: list[NumberedEvent] = await self._ask(ErasuresQuery(first), _ERASURES)
        return events

    async def _ask(self, query: Query, decoder: "msgspec.msgpack.Decoder[tuple[int, Any]]") -> Any:
        self._index, result = decoder.decode(
            await self._source.ask(self._shard, query, self._index)
        )
        return result
