"""Reads the files of a recovered state database, from its chunks or from the object storage."""

from hashlib import sha256
from typing import Any

import apsw

from context_node.backup.destination import Destination
from context_node.backup.errors import BackupRefused
from context_node.backup.pages import FILE_PAGE_BYTES, FileQuery, encode_response
from context_node.contexts.shard.file_state import CHUNK_BYTES, chunk_count
from context_node.storage.state.files import CHUNK, OBJECT, decode_held
from context_node.storage.state.tables import read_applied

NO_BUCKET = (
    "Files of this cluster are in object storage. Set CONTEXTSTORE_FILES_URL and its credentials"
    " as for the nodes."
)


async def read_file_page(
    connection: apsw.Connection, bucket: Destination | None, query: FileQuery
) -> bytes:
    """The encoded response to a query. Raises `BackupError`."""
    statement = "SELECT record FROM file_holders WHERE ordinal=? AND digest=?"
    size = decode_held(connection.execute(statement, (query.ordinal, query.digest)).get).size_bytes
    stop = min(size, query.start + FILE_PAGE_BYTES)
    data = await _read(connection, bucket, query.digest, query.start, stop)
    return encode_response(read_applied(connection).index, data)


async def find_lost(connection: apsw.Connection, bucket: Destination | None) -> set[bytes]:
    """The digests of the files whose content is damaged or missing. Raises `BackupError`."""
    lost = set()
    held: list[Any] = connection.execute(
        "SELECT digest, record FROM file_holders GROUP BY digest"
    ).fetchall()
    for digest, record in held:
        content = await _read(connection, bucket, digest, 0, decode_held(record).size_bytes)
        if content is None or sha256(content).digest() != digest:
            lost.add(digest)
    return lost


async def _read(
    connection: apsw.Connection, bucket: Destination | None, digest: bytes, start: int, stop: int
) -> bytes | None:
    numbers = range(start // CHUNK_BYTES, chunk_count(stop))
    chunks = [connection.execute(CHUNK, (digest, number)).get for number in numbers]
    if all(chunks):
        return b"".join(chunks)
    if (name := connection.execute(OBJECT, (digest,)).get) is None:
        return None
    if bucket is None:
        raise BackupRefused(NO_BUCKET)
    return await bucket.get(name, stop, start)
