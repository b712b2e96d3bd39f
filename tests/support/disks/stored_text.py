"""Finds and changes the text of messages in a node's files, where they are compressed."""

import contextlib
import re
from pathlib import Path
from typing import Any

import zstandard

from context_node.state.messages.dictionary import DICTIONARY
from context_node.storage.databases.packing import pack, unpack
from context_node.storage.databases.state_store import StateStore

FRAGMENT_BYTES = 16


def files_with(folder: Path, text: bytes) -> list[str]:
    """The files that have the text, plain or in a compressed message, also in a deleted row or a
    free page. Only `fragments_in` finds a message that is larger than a page, or parts of one."""
    return [
        str(path.relative_to(folder))
        for path in sorted(folder.rglob("*"))
        if path.is_file() and text in _readable(path.read_bytes())
    ]


def _readable(content: bytes) -> bytes:
    dictionary = zstandard.ZstdCompressionDict(DICTIONARY, zstandard.DICT_TYPE_RAWCONTENT)
    decompressor = zstandard.ZstdDecompressor(dict_data=dictionary)
    found = [content]
    for frame in re.finditer(re.escape(zstandard.FRAME_HEADER), content):
        with contextlib.suppress(zstandard.ZstdError):
            page = content[frame.start() : frame.start() + 4096]
            found.append(decompressor.decompressobj().decompress(page))
    return b"".join(found)


def packed_rows(store: StateStore) -> list[bytes]:
    """All messages as the database has them."""
    return [packed for (packed,) in store._database.execute("SELECT packed FROM messages")]


def fragments_in(folder: Path, rows: list[bytes], but_not: list[bytes]) -> set[bytes]:
    """Pieces of these `packed_rows` that are in a file, and in none of the other rows."""
    pieces = {
        row[at : at + FRAGMENT_BYTES] for row in rows for at in range(0, len(row), FRAGMENT_BYTES)
    }
    content = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
    others = b"".join(but_not)
    present = (content[at : at + FRAGMENT_BYTES] for at in range(len(content) - FRAGMENT_BYTES))
    return {piece for piece in pieces.intersection(present) if piece not in others}


def change_messages(store: StateStore, old: bytes, new: bytes) -> None:
    """Replace a text in the stored messages, as a defect would: all checksums stay right."""
    rows: list[Any] = store._database.execute("SELECT row_id, packed FROM messages").fetchall()
    messages = [(row_id, *unpack(packed)) for row_id, packed in rows]
    assert any(old in body for _, body, _ in messages)
    store._database.executemany(
        "UPDATE messages SET packed=? WHERE row_id=?",
        [(pack(body.replace(old, new), info), row_id) for row_id, body, info in messages],
    )
