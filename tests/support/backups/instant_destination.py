"""Backup storage for virtual time, which would race on while obstore's threads work."""

from collections.abc import AsyncIterator

from obstore.store import MemoryStore

from context_node.jobs.backup.destination import Destination, FileInfo, _info


class InstantDestination(Destination):
    def __init__(self) -> None:
        super().__init__(MemoryStore(), "memory")

    async def put(self, path: str, data: bytes) -> None:
        self._store.put(path, data)

    async def get(self, path: str, stop: int | None = None, start: int = 0) -> bytes | None:
        return bytes(self._store.get(path).bytes())[start:stop] if await self.info(path) else None

    async def info(self, path: str) -> FileInfo | None:
        try:
            return _info(self._store.head(path))
        except FileNotFoundError:
            return None

    async def files(self, folder: str) -> AsyncIterator[FileInfo]:
        for meta in self._store.list(folder).collect():
            yield _info(meta)

    async def delete(self, path: str) -> None:
        self._store.delete(path)
