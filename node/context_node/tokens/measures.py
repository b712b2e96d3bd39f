"""Measures the files of a window for the limits of providers, each file once."""

from base64 import b64decode
from hashlib import blake2b
from typing import Final

from context_node.messages.file_stubs import parse_stub
from context_node.messages.media import Media
from context_node.tokens.files import image_size, pdf_pages

MEASURES_MAX: Final = 16_384
"""Number of files whose measures are kept. A window is read again after each append."""

_measures: dict[bytes, int] = {}


def may_block(messages: bytes) -> bool:
    """Whether this JSON has the beginning of a PDF in base64. Even a small one may take long."""
    return b"JVBERi0" in messages


def measure(media: Media) -> int:
    """The longer side of an inline image in pixels, or the pages of an inline PDF; 0 if unknown.
    Call it in a worker thread: reading a file takes up to the time that `files` allows."""
    if stub := parse_stub(media.data):
        width, height, pages, *_ = stub.measures
        return max(width, height) if media.kind == "image" else pages
    key = blake2b(media.data.encode(), digest_size=16, person=media.kind.encode()).digest()
    found = _measures.get(key)
    if found is None:
        try:
            content = b64decode(media.data)
        except ValueError:
            return 0
        found = max(image_size(content) or (0,)) if media.kind == "image" else pdf_pages(content)
        if len(_measures) >= MEASURES_MAX:
            _measures.clear()
        _measures[key] = found = found or 0
    return found
