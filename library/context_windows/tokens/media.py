"""Counts the tokens of images, documents, audio and video from their size and the model's rates.

Size means the pixels of an image, the pages of a PDF, or the seconds of audio and video, never the
length of the base64. Nothing is downloaded: a file given by URL gets a default size, unless its
part declares `width` and `height`, `pages` or `duration_s`. An unreadable inline file is estimated
from its bytes, erring on the high side.

Files come from clients, so each parser gets limited time and memory. A file that exceeds these
limits has an unknown size, which is not an error. No pixel, page or sample is decoded. The parsers
are imported on first use, because most processes never need them.
"""

import io
import math
import time
from base64 import b64decode
from collections.abc import Callable
from hashlib import blake2b
from typing import Final

from context_windows.messages.file_fields import media_type
from context_windows.messages.file_stubs import Measures, Stub, parse_stub
from context_windows.messages.media import (
    BINARY_TYPES,
    PDF,
    UNREADABLE,
    Claims,
    Media,
    document_text,
    file_part,
    is_speech,
    media_kind,
    parse_media,
    read_claims,
    text_in,
)
from context_windows.messages.shapes import Part
from context_windows.models.catalog import NO_MODEL, typical_profile
from context_windows.models.profiles import ModelProfile
from context_windows.tokens.rates import Size, image_tokens

DEFAULT_S: Final = 60
"""The assumed duration, in seconds, of audio or video that is given by URL."""

BYTES_PER_S: Final = {"audio": 4_000, "video": 30_000}
"""The data rates used to estimate the duration of an unreadable file: 32 kbit/s for speech, and 240
kbit/s for a small video."""

PCM_BYTES_PER_S: Final = 32_000
"""The data rate assumed for raw audio without a header. It is the lowest common one: 16 kHz at 16
bits."""

PAGE_BYTES: Final = 10_000
"""The assumed size of a page, for estimating the page count of a PDF from its size when the count
cannot be read."""

GUESSED_PAGES_MAX: Final = 1_000
"""The upper limit of an estimated page count. No provider accepts a longer document."""

NOTE_TOKENS: Final = 10
"""The tokens of the note that is sent in place of media that the model cannot read."""

MEASURE_MAX: Final = 1_000_000
"""The largest credible width, height, duration in seconds or page count. Larger values are
ignored."""

MEDIA_TOKENS_MAX: Final = 10_000_000
"""The maximum token count of a media part, whatever size it declares. It equals the largest budget
that a context can have."""


def media_tokens(part: Part, media: Media | None, model: ModelProfile) -> int | str:
    """Return the tokens of a media part or, for a text file, the text that the caller must count.

    `media` is None if the part has no content that a provider could load. Never raises.
    """
    if text := text_in(media) if media else document_text(part):
        stub = parse_stub(media.data) if media else None
        return min(MEDIA_TOKENS_MAX, stub.measures.text_tokens) if stub else text
    if media is None and is_speech(part):
        # Speech without sound or words is sent as a note.
        return NOTE_TOKENS
    claims = read_claims(part, MEASURE_MAX)
    if model is NO_MODEL:  # The part itself may show which provider it is for.
        named = (each for each in claims.providers if each in ("anthropic", "google"))
        model = next(map(typical_profile, named), NO_MODEL)
    media = media or Media(media_kind(part), "")
    return min(MEDIA_TOKENS_MAX, _binary_tokens(media, claims, model))


def stub_tokens(stub: Stub, model: ModelProfile) -> int | None:
    """The tokens of a stored file that was found in a field unknown to every format. None if the
    file's content is not media."""
    mime = media_type(stub)
    if not mime.startswith(BINARY_TYPES):
        return None
    part = file_part(mime, stub.text)
    cost = media_tokens(part, parse_media(part), model)
    return cost if isinstance(cost, int) else None


def _binary_tokens(media: Media, claims: Claims, model: ModelProfile) -> int:
    # Documents and OpenAI's audio count in full even if the model cannot read them: some hosts
    # extract documents for every model, and apps route turns with audio to OpenAI's audio model.
    is_rerouted = media.kind == "audio" and model.provider == "openai" and not model.is_open
    if model.media is not None and media.kind not in (*model.media, "file") and not is_rerouted:
        return NOTE_TOKENS
    rates = model.rates
    if media.kind == "image":
        return image_tokens(rates.image, _size(media, claims) or rates.unknown_size, claims.detail)
    if media.kind == "file":
        return math.ceil(claims.pages or _pages(media)) * rates.page or NOTE_TOKENS
    seconds = claims.duration_s or _seconds(media)
    if media.kind == "video":
        return math.ceil(seconds) * rates.video_per_s
    return math.ceil(seconds * rates.audio_per_s)


def _size(media: Media, claims: Claims) -> Size | None:
    if claims.width and claims.height:
        return math.ceil(claims.width), math.ceil(claims.height)
    measures, _ = _measure_media(media)
    return measures[:2] if measures.width else None


def _pages(media: Media) -> int:
    measures, size = _measure_media(media)
    if _is_unreadable(media, measures):
        return 0
    # A text page can be far smaller than PAGE_BYTES, but each page has a stream, and streams can be
    # counted even in an encrypted file.
    return measures.pages or min(GUESSED_PAGES_MAX, max(1 + size // PAGE_BYTES, measures.streams))


def _is_unreadable(media: Media, measures: Measures) -> bool:
    return media.mime == PDF and bool(media.data) and not (measures.pages or measures.streams)


def _seconds(media: Media) -> float:
    measures, size = _measure_media(media)
    if not size:
        return DEFAULT_S
    if media.mime.lower().startswith(("audio/pcm", "audio/l16")):
        return size / PCM_BYTES_PER_S
    is_credible = 0 < measures.duration_s <= MEASURE_MAX
    return measures.duration_s if is_credible else size / BYTES_PER_S[media.kind]


# --- measuring files -----------------------------------------------------------------------------

READ_S: Final = 0.2
"""The CPU time allowed for reading any file, in seconds."""
READ_S_PER_MB: Final = 0.5
"""The CPU time allowed for reading a file in addition to `READ_S`, in seconds per megabyte."""

STREAM_BYTES_MAX: Final = 4 << 20
"""The maximum size of a decompressed stream in a PDF, in bytes."""
STREAM_RATIO_MAX: Final = 50
"""The maximum size of a decompressed stream in a PDF, as a multiple of the file's size. Like
`STREAM_BYTES_MAX`, this also limits the work between two checks of the time limit."""

TRAILER_BYTES: Final = 4096
"""A PDF is considered truncated if its `%%EOF` marker is not within this many bytes of its end."""

MEASURES_MAX: Final = 16_384
"""The number of files whose measurements are cached. The cache is needed because the same window is
read again after each append."""

_measures: dict[bytes, int] = {}


def measure_content(content: bytes, count_text_file: Callable[[bytes], int]) -> Measures:
    """Measure a file of any type: its dimensions, page count, duration or text tokens.

    `count_text_file` must return the tokens of a text file, and 0 for any other file.
    """
    if b"%PDF" in content[:1024]:
        return _document_measures(content)
    if size := image_size(content):
        return Measures(*map(_limited, size))
    if tokens := count_text_file(content):
        return Measures(text_tokens=tokens)
    return Measures(duration_s=duration_s(content) or 0.0)


def _measure_media(media: Media) -> tuple[Measures, int]:
    """Return the measurements that are relevant for this kind of media, and its size in bytes. Both
    are zero unless the content is inline."""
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
    """Return the longer side of an inline image in pixels, or the page count of an inline PDF.

    The result is 0 if unknown, and `UNREADABLE` for a PDF that a provider could not open. It is
    used to check providers' limits, and is cached so that each file is read once. Call this in a
    worker thread: reading a file takes up to `READ_S` plus `READ_S_PER_MB` for each megabyte.
    """
    key = blake2b(media.data.encode(), digest_size=16, person=media.mime.encode()[:16]).digest()
    found = _measures.get(key)
    if found is None:
        measures = _measure_media(media)[0]
        pages = UNREADABLE if _is_unreadable(media, measures) else measures.pages
        if len(_measures) >= MEASURES_MAX:
            _measures.clear()
        _measures[key] = found = max(measures[:2]) if media.kind == "image" else pages
    return found


def _document_measures(content: bytes) -> Measures:
    is_complete = b"%PDF" in content[:1024] and b"%%EOF" in content.rstrip(b"\0")[-TRAILER_BYTES:]
    pages = pdf_pages(content) if is_complete else UNREADABLE
    if pages is None:
        return Measures(streams=max(1, content.count(b"endstream")))
    return Measures(pages=_limited(max(0, pages)))


def _limited(number: int) -> int:
    return min(number, 2**32 - 1)


def image_size(content: bytes) -> Size | None:
    """The width and height of a raster image in pixels; None if they cannot be read."""
    import imagesize  # type: ignore[import-untyped]

    if content.startswith(b"<"):
        return None  # SVG, which would need an XML parser
    width, height = imagesize.get(_TimedFile(content), exif_rotation=False)
    return (int(width), int(height)) if width > 0 and height > 0 else None


def pdf_pages(content: bytes) -> int | None:
    """The number of pages of a PDF, None if it is unknown. `UNREADABLE` if it needs a password."""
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
            try:
                reader = pypdf.PdfReader(_TimedFile(content))
            except pypdf.errors.DependencyError:  # Checking for a password would need AES.
                return UNREADABLE
            if reader.is_encrypted and not reader.decrypt(""):
                return UNREADABLE
            # The root of the page tree states the number. Visiting each page is much slower.
            stated = reader.root_object["/Pages"]["/Count"]  # type: ignore[index]
            return int(stated) if stated > 0 else len(reader.pages) or None
    except Exception:  # A damaged file raises errors of any type.
        return None


def duration_s(content: bytes) -> float | None:
    """The duration of audio or video in seconds; None if it cannot be read, as for WebM."""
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
    """An in-memory file whose `read` raises `TimeoutError` once its CPU time is used up. This is
    how a slow parser is stopped, since a thread cannot be interrupted from outside."""

    def __init__(self, content: bytes) -> None:
        super().__init__(content)
        self._deadline_s = time.thread_time() + READ_S + READ_S_PER_MB * len(content) / 1e6

    def read(self, size: int | None = -1, /) -> bytes:
        if time.thread_time() > self._deadline_s:
            raise TimeoutError("The file takes too long to read.")
        return super().read(size)
