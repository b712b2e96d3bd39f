"""The compact form in which a state database has messages.

    unpack(pack(body, info)) == (body, info)

A message is one Zstandard frame (RFC 8878) of its own, so rows are read, trimmed and erased one by
one. Versions of the library may compress differently, but the last `CHECKSUM_BYTES` of a frame
depend on its content alone (section 3.1.1). Replicas compare those.
"""

import threading
from typing import Final

import zstandard

from context_node.state.messages.dictionary import DICTIONARY

CHECKSUM_BYTES: Final = 4

SHORT_BYTES_MAX: Final = 1024
"""Messages up to this size are hard to shrink, so they get a higher compression level. Longer ones
get the fastest level, because a flush blocks the event loop."""

_SEPARATOR: Final = b"\0"


def pack(body: bytes, info: bytes) -> bytes:
    """Compress a message. `body` is JSON, so it has no zero byte."""
    compressor = _codecs.thorough if len(body) <= SHORT_BYTES_MAX else _codecs.fast
    return compressor.compress(_SEPARATOR.join((body, info)))


def unpack(packed: bytes) -> tuple[bytes, bytes]:
    """Decompress a message into its body and info. Raises `zstandard.ZstdError` if it is
    damaged."""
    body, _, info = _codecs.decompressor.decompress(packed).partition(_SEPARATOR)
    return body, info


def unpacked_bytes(packed: bytes) -> int:
    """Read a message's decompressed size from its frame header. Raises `zstandard.ZstdError`."""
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
