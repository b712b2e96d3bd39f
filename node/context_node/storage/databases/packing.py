"""Compresses messages for storage in a shard's database.

Each message is compressed separately with Zstandard, so that it can be read or erased alone.

Do not compare replicas by the compressed bytes, which can differ between Zstandard versions. Use
the checksum at their end, which depends only on the content (RFC 8878, section 3.1.1).
"""

import threading
from typing import Final

import zstandard

from context_node.state.messages.dictionary import DICTIONARY

CHECKSUM_BYTES: Final = 4

SHORT_BYTES_MAX: Final = 1024
"""Messages of up to this many bytes compress poorly, so they get a higher Zstandard level. Longer
ones get the fastest level, because compression can block the event loop."""

_SEPARATOR: Final = b"\0"


def pack(body: bytes, info: bytes) -> bytes:
    """Compress a message for storage. `body` is its JSON, and `info` is an encoded description with
    its role and token counts."""
    compressor = _codecs.thorough if len(body) <= SHORT_BYTES_MAX else _codecs.fast
    # JSON contains no zero byte, so the first separator always marks the end of the body.
    return compressor.compress(_SEPARATOR.join((body, info)))


def unpack(packed: bytes) -> tuple[bytes, bytes]:
    """Decompress a stored message, and return `(body, info)`.

    `body` is the message's JSON, and `info` encodes facts about it, such as its role and token
    counts. Raises `zstandard.ZstdError` if the data is corrupt.
    """
    body, _, info = _codecs.decompressor.decompress(packed).partition(_SEPARATOR)
    return body, info


def unpacked_bytes(packed: bytes) -> int:
    """Return the uncompressed size of a stored message without decompressing it. Raises
    `zstandard.ZstdError` if its header is invalid."""
    return zstandard.frame_content_size(packed)


class _Codecs(threading.local):
    """Each thread's own Zstandard compressors and decompressor, which are not thread-safe."""

    def __init__(self) -> None:
        self.thorough = _compressor(level=5)
        self.fast = _compressor(level=1)
        self.decompressor = zstandard.ZstdDecompressor(dict_data=_dictionary())


def _compressor(level: int) -> zstandard.ZstdCompressor:
    dictionary = _dictionary()
    dictionary.precompute_compress(level=level)
    return zstandard.ZstdCompressor(level, dict_data=dictionary, write_checksum=True)


def _dictionary() -> zstandard.ZstdCompressionDict:
    return zstandard.ZstdCompressionDict(DICTIONARY, dict_type=zstandard.DICT_TYPE_RAWCONTENT)


_codecs = _Codecs()
