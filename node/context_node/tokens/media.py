"""The cost of images, files, audio and video: their measure (`files`) times a rate (`rates`).

The length of their base64 never counts. Nothing is fetched: a file at a URL has the default measure
of its kind, unless its part states `width` and `height`, `pages` or `duration_s`. An inline file
that cannot be read is estimated from its size, rather too high than too low.
"""

import binascii
import math
from collections.abc import Iterator, Mapping
from typing import Any, Final
from urllib.parse import unquote

from context_node.messages.file_members import media_type
from context_node.messages.file_stubs import Measures, Stub, parse_stub
from context_node.messages.media import PDF, Media, parse_media, text_in
from context_node.tokens.files import Size, duration_s, image_size, pdf_pages
from context_node.tokens.rates import NO_MODEL, Rates, find_rates

DEFAULT_S: Final = 60
"""Assumed length of sound or video at a URL."""

BYTES_PER_S: Final = {"audio": 4_000, "video": 30_000}
"""Assumed rates of an unreadable file: 32 kbit/s of speech, and 240 kbit/s of a small video."""

PCM_BYTES_PER_S: Final = 32_000
"""The lowest usual rate of sound without a header: 16 kHz, 16 bits."""

PAGE_BYTES: Final = 10_000
"""Assumed size of a page in an unreadable PDF, and in a document of another type."""

GUESSED_PAGES_MAX: Final = 1_000
"""No provider takes a longer document."""

NOTE_TOKENS: Final = 10
"""The cost of the note that a model gets in place of media that it does not read."""

MEASURE_MAX: Final = 1_000_000
"""Maximum credible width, height, number of seconds or number of pages. Larger values are
ignored."""

MEDIA_TOKENS_MAX: Final = 10_000_000
"""Maximum cost of a part, for any size that it states. Equal to the largest budget of a context."""

# fmt: off
MEDIA_TYPES: Final = frozenset([
    "image", "image_url", "input_image", "image-data", "image-url",
    "audio", "input_audio", "video", "media",
    "file", "file-data", "file-url", "input_file", "document",
    "audio_url", "video_url", "document_url",
])
# fmt: on
"""The values of `type` for media parts, in this product and in the common SDKs."""

_NESTED = ("image_url", "image", "file", "input_audio", "audio", "video", "source")
_MODEL_OF = {"anthropic": "claude-3", "google": "gemini-2.5"}


def media_tokens(part: Mapping[str, Any], rates: Rates) -> int | str:
    """The cost of a media part in tokens, or the text to count if it is a text file. Never
    raises."""
    if part["type"] == "audio" and isinstance(transcript := part.get("transcript"), str):
        return transcript  # What a model said goes back as text.
    media = parse_media(_typed(part))
    if text := text_in(media) if media else _plain_text(part):
        stub = parse_stub(media.data) if media else None
        return min(MEDIA_TOKENS_MAX, stub.measures.text_tokens) if stub else text
    if rates is NO_MODEL:
        rates = _named_rates(part)
    return min(MEDIA_TOKENS_MAX, _binary_tokens(part, media or _absent(part), rates))


def stub_tokens(stub: Stub, rates: Rates) -> int | None:
    """The cost of a file in a member that no format knows; None unless its content is media."""
    mime = media_type(stub)
    if not mime.startswith(("image/", "audio/", "video/", PDF)):
        return None
    cost = media_tokens({"type": "file", "mediaType": mime, "data": stub.text}, rates)
    return cost if isinstance(cost, int) else None


def _typed(part: Mapping[str, Any]) -> dict[str, Any]:
    """The part with a type that `parse_media` knows."""
    kind = part["type"].partition("-")[0]
    return {**part, "type": "file" if kind == "media" else kind}


def _plain_text(part: Mapping[str, Any]) -> str:
    """The text of a file that is not in base64: Anthropic's documents, and a `data:` URL."""
    source, url = part.get("source"), part.get("url")
    if isinstance(source, Mapping) and source.get("type") in ("text", "content"):
        content = source.get("data") or source.get("content")
        if isinstance(content, list):
            return "\n".join(str(each.get("text", "")) for each in content if type(each) is dict)
        return content if isinstance(content, str) else ""
    is_text = isinstance(url, str) and url.startswith("data:text/")
    return unquote(str(url).partition(",")[2]) if is_text else ""


def _absent(part: Mapping[str, Any]) -> Media:
    """What is known of a file without content."""
    named = f"{part['type']} {part.get('mediaType')}"
    return Media(next((kind for kind in ("image", "audio", "video") if kind in named), "file"), "")


def _named_rates(part: Mapping[str, Any]) -> Rates:
    """The rates of the provider that a part names. Anthropic's parts have a `source`, and the AI
    SDK's have options by provider."""
    options = part.get("providerOptions") or part.get("providerMetadata")
    names = [*options] if isinstance(options, Mapping) else []
    names += ["anthropic"] if isinstance(part.get("source"), Mapping) else []
    return next((find_rates("", _MODEL_OF[name]) for name in names if name in _MODEL_OF), NO_MODEL)


def _binary_tokens(part: Mapping[str, Any], media: Media, rates: Rates) -> int:
    # Some hosts read documents for every model.
    if rates.media is not None and media.kind not in (*rates.media, "file"):
        return NOTE_TOKENS
    content = parse_stub(media.data) or _decoded(media.data)
    if media.kind == "image":
        details = (each for each in _members(part, "detail") if isinstance(each, str))
        return rates.image(_size(part, content) or rates.unknown_size, next(details, ""))
    if media.kind == "file":
        pages = _stated(part, "pages", "page_count", "pageCount") or _pages(content)
        return math.ceil(pages) * rates.page
    seconds = _stated(part, "duration_s", "duration", "seconds") or _seconds(media, content)
    if media.kind == "video":
        return math.ceil(seconds) * rates.video_per_s
    return math.ceil(seconds * rates.audio_per_s)


def _decoded(data: str) -> bytes:
    try:
        return binascii.a2b_base64(data)
    except ValueError:
        return b""


def _size(part: Mapping[str, Any], content: bytes | Stub) -> Size | None:
    width, height = _stated(part, "width"), _stated(part, "height")
    if width and height:
        return math.ceil(width), math.ceil(height)
    if isinstance(content, Stub):
        return content.measures[:2] if content.measures.width else None
    return image_size(content) if content else None


def _pages(content: bytes | Stub) -> int:
    if isinstance(content, Stub):
        size, measures = content.size_bytes, content.measures
    else:
        pages = pdf_pages(content) if b"%PDF" in content[:1024] else None
        size = len(content)
        measures = Measures(pages=pages) if pages else Measures(streams=content.count(b"endstream"))
    # A page of text may be much smaller. But it has a stream, which no encryption hides.
    return measures.pages or min(GUESSED_PAGES_MAX, max(1 + size // PAGE_BYTES, measures.streams))


def _seconds(media: Media, content: bytes | Stub) -> float:
    if not content:
        return DEFAULT_S
    size = content.size_bytes if isinstance(content, Stub) else len(content)
    if media.mime.lower().startswith(("audio/pcm", "audio/l16")):
        return size / PCM_BYTES_PER_S
    seconds = content.measures.duration_s if isinstance(content, Stub) else duration_s(content)
    if seconds and 0 < seconds <= MEASURE_MAX:
        return seconds
    return size / BYTES_PER_S[media.kind]


def _stated(part: Mapping[str, Any], *names: str) -> float | None:
    """The first credible positive number in the members `names`."""
    numbers = (each for each in _members(part, *names) if type(each) in (int, float))
    return next((number for number in numbers if 0 < number <= MEASURE_MAX), None)


def _members(part: Mapping[str, Any], *names: str) -> Iterator[Any]:
    """The members `names` of a part, and of the object in it that describes the file."""
    for holder in (part, *(part.get(name) for name in _NESTED)):
        if isinstance(holder, Mapping):
            yield from (holder[name] for name in names if name in holder)
