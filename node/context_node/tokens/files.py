"""Measures files: the pixels of an image, the pages of a PDF, the seconds of sound and video.

Files come from clients, so a library gets limited time and memory for each. A file that it cannot
read within these limits has an unknown measure, which is not an error. No pixel, page or sample is
decoded. The libraries are imported at their first use, because most nodes never need them.
"""

import codecs
import io
import logging
import time
from base64 import b64decode
from hashlib import blake2b
from typing import Final

from context_node.messages.file_stubs import Measures, parse_stub
from context_node.messages.media import Media
from context_node.tokens.encodings import token_counter

READ_S: Final = 0.2
READ_S_PER_MB: Final = 0.5
"""The CPU time after which reading a file ends: a share for each file, and one for its size."""

STREAM_BYTES_MAX: Final = 4 << 20
STREAM_RATIO_MAX: Final = 50
"""Limits of a decompressed stream in a PDF: in bytes, and as a multiple of the file's size. They
also limit the work between two checks of the time."""

SAMPLES, SAMPLE_BYTES = 16, 4096
"""The tokens of a long file of text are estimated from these samples, in o200k_base."""

MEASURES_MAX: Final = 16_384
"""Number of files whose measures are kept. A window is read again after each append."""

Size = tuple[int, int]
"""Width and height in pixels."""

_measures: dict[bytes, int] = {}

# Its warnings about a damaged file quote the content.
logging.getLogger("pypdf").setLevel(logging.CRITICAL)


def measure_content(content: bytes) -> Measures:
    """All that can be known of a file of any type."""
    if b"%PDF" in content[:1024]:
        return _document_measures(content)
    if size := image_size(content):
        return Measures(*map(_limited, size))
    if tokens := _text_tokens(content):
        return Measures(text_tokens=tokens)
    return Measures(duration_s=duration_s(content) or 0.0)


def measure_media(media: Media) -> tuple[Measures, int]:
    """The measures that matter for an inline file of this kind, and its size in bytes. A file that
    lies elsewhere has neither."""
    if stub := parse_stub(media.data):
        return stub.measures, stub.size_bytes
    content = b64decode(media.data)
    if not content:
        return Measures(), 0
    if media.kind == "image":
        return Measures(*image_size(content) or (0, 0)), len(content)
    if media.kind == "file":
        return _document_measures(content), len(content)
    return Measures(duration_s=duration_s(content) or 0.0), len(content)


def measure(media: Media) -> int:
    """The longer side of an inline image in pixels, or the pages of an inline PDF; 0 if unknown.
    This is for the limits of providers, and reads each file of a window once. Call it in a worker
    thread: reading a file takes up to `READ_S` and its share of `READ_S_PER_MB`."""
    key = blake2b(media.data.encode(), digest_size=16, person=media.kind.encode()).digest()
    found = _measures.get(key)
    if found is None:
        width, height, pages, *_ = measure_media(media)[0]
        if len(_measures) >= MEASURES_MAX:
            _measures.clear()
        _measures[key] = found = max(width, height) if media.kind == "image" else pages
    return found


def _document_measures(content: bytes) -> Measures:
    pages = _limited(pdf_pages(content) or 0) if b"%PDF" in content[:1024] else 0
    return Measures(pages=pages, streams=0 if pages else content.count(b"endstream"))


def _limited(number: int) -> int:
    return min(number, 2**32 - 1)


def _text_tokens(content: bytes) -> int:
    """An estimate on the safe side; 0 unless the content is UTF-8."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for start in range(0, len(content), 1 << 16):  # In slices, which release the GIL.
            decoder.decode(content[start : start + (1 << 16)])
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return 0
    starts = range(0, len(content), max(SAMPLE_BYTES, len(content) // SAMPLES))
    samples = [content[start : start + SAMPLE_BYTES] for start in starts]
    count = token_counter("o200k_base")
    tokens = sum(count(sample.decode(errors="ignore")) for sample in samples)
    return round(1.1 * tokens * len(content) / sum(map(len, samples)))


def image_size(content: bytes) -> Size | None:
    """The size of a raster image, None if it is unknown."""
    import imagesize  # type: ignore[import-untyped]

    if content.startswith(b"<"):
        return None  # SVG, which needs a parser of XML
    width, height = imagesize.get(_TimedFile(content), exif_rotation=False)
    return (int(width), int(height)) if width > 0 and height > 0 else None


def pdf_pages(content: bytes) -> int | None:
    """The number of pages of a PDF, None if it is unknown."""
    import pypdf

    stream_bytes = min(STREAM_BYTES_MAX, STREAM_RATIO_MAX * len(content))
    limits = pypdf.apply_configuration(
        zlib_maximum_output_length=stream_bytes,
        zlib_maximum_recovery_input_length=64 << 10,
        lzw_maximum_output_length=stream_bytes,
        brotli_maximum_output_length=stream_bytes,
        run_length_maximum_output_length=stream_bytes,
        stream_filters_maximum_length=2,
        jbig2dec_binary=None,
    )
    try:
        with limits:
            reader = pypdf.PdfReader(_TimedFile(content))
            # The root of the page tree states the number. To visit each page takes much longer.
            stated = reader.root_object["/Pages"]["/Count"]  # type: ignore[index]
            return int(stated) if stated > 0 else len(reader.pages) or None
    except Exception:  # A damaged file raises errors of any type.
        return None


def duration_s(content: bytes) -> float | None:
    """The length of sound or video in seconds, None if it is unknown, as for WebM."""
    from tinytag import TinyTag

    try:
        tag = TinyTag.get(file_obj=_TimedFile(content), tags=False)
    except Exception:  # A damaged file raises errors of any type.
        return None
    if content.startswith(b"RIFF") and tag.bitrate:
        # A WAV that was written as a stream states no length, or the largest possible one.
        by_size = len(content) * 8 / (tag.bitrate * 1000)
        return min(tag.duration or by_size, by_size)
    return tag.duration or None


class _TimedFile(io.BytesIO):
    """A file that cannot be read any more when its time is used up. A thread cannot be stopped from
    outside."""

    def __init__(self, content: bytes) -> None:
        super().__init__(content)
        self._deadline_s = time.thread_time() + READ_S + READ_S_PER_MB * len(content) / 1e6

    def read(self, size: int | None = -1, /) -> bytes:
        if time.thread_time() > self._deadline_s:
            raise TimeoutError("The file takes too long to read.")
        return super().read(size)
