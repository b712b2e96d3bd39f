"""Where the rows of a backup come from: the nodes of a cluster, or their data directories."""

from typing import Protocol, TypeVar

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

Result = TypeVar("Result")


class Origin(msgspec.Struct, frozen=True):
    """The cluster that is backed up. `now_ms` is its time, in Unix milliseconds."""

    cluster_id: str
    shards: int
    now_ms: int
    versions: Versions = Versions()


class BackupInput(Protocol):
    """The state databases of a cluster."""

    async def ask(self, shard: int, query: Query, index_min: int | None) -> bytes:
        """`pages.read_page` of a database that has applied entry `index_min`; with None, all
        entries that were acknowledged before the call. Raises `BackupError`."""
        ...


class ShardReader:
    """Asks an input about one shard; `pages` describes the queries. Any replica may respond, but
    no response is older than the one before. Methods raise `BackupError`."""

    def __init__(self, backup_input: BackupInput, shard: int) -> None:
        self._input = backup_input
        self._shard = shard
        self._index: int | None = None

    async def state(self) -> ShardState:
        """The first call sees all writes that were acknowledged before it."""
        return await self._ask(StateQuery(), tuple[int, ShardState])

    async def listing(self, after: int, below: int) -> Listing:
        return await self._ask(ListQuery(after, below), tuple[int, Listing])

    async def rows(self, wants: list[Want]) -> list[RowsResponse]:
        return await self._ask(RowsQuery(wants), tuple[int, list[RowsResponse]])

    async def archived(self, ordinal: int, first: int, last: int) -> list[PackedMessage] | None:
        query = ArchivedQuery(ordinal, first, last)
        return await self._ask(query, tuple[int, list[PackedMessage] | None])

    async def file(self, ordinal: int, digest: bytes, start: int) -> bytes | None:
        return await self._ask(FileQuery(ordinal, digest, start), tuple[int, bytes | None])

    async def erasures(self, first: int) -> list[NumberedEvent]:
        return await self._ask(ErasuresQuery(first), tuple[int, list[NumberedEvent]])

    async def _ask(self, query: Query, kind: type[tuple[int, Result]]) -> Result:
        response = await self._input.ask(self._shard, query, self._index)
        self._index, result = msgspec.msgpack.decode(response, type=kind)
        return result
