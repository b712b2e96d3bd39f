"""The object storage that holds the contents of files, if the setting `files_url` names one.

An object is named CLUSTER/SHARD/SHA256-TERM-RANDOM. No name is used twice, so a late delete of a
former leader never hits an object that is needed again.
"""

import asyncio
import re
from typing import Final, NamedTuple

from context_node.backup.destination import Destination
from context_node.backup.errors import BackupError
from context_node.contexts.api.errors import Unavailable

READ_TIMEOUT_S: Final = 10.0

_NAME: Final = re.compile(r".*/([0-9a-f]{64})-([0-9]+)-[0-9a-f]+\Z")


class ObjectName(NamedTuple):
    """What the name of an object says: its content, and the term of the leader that wrote it."""

    digest: bytes
    term: int


def object_name(folder: str, digest: bytes, term: int, unique: bytes) -> str:
    return f"{folder}/{digest.hex()}-{term}-{unique.hex()}"


def parse_name(name: str) -> ObjectName | None:
    """None if `object_name` has not made it."""
    match = _NAME.match(name)
    return None if match is None else ObjectName(bytes.fromhex(match[1]), int(match[2]))


async def read_object(bucket: Destination | None, name: str, start: int, stop: int) -> bytes | None:
    """The bytes [start, stop) of an object; None if there is none. Raises `Unavailable`."""
    if bucket is None:
        raise Unavailable(
            "This file is in object storage, but this node has none; start it with files_url.",
            retry_after_s=5,
        )
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            data = await bucket.get(name, stop, start)
    except (BackupError, TimeoutError) as error:
        raise Unavailable(
            "The object storage of files cannot be read; retry shortly.", retry_after_s=5
        ) from error
    return data if data is not None and len(data) == stop - start else None
