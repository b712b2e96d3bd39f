"""The cost of images, files, audio and video: their measure (`files`) times a rate (`rates`).

The length of their base64 never counts. Nothing is fetched: a file at a URL has the default measure
of its kind, unless its part states `width` and `height`, `pages` or `duration_s`. An inline file
that cannot be read is estimated from its size, rather too high than too low.
"""

import math
from typing import Final

from context_node.messages.file_members import media_type
from context_node.messages.file_stubs import Stub, parse_stub
from context_node.messages.media import (
    BINARY_TYPES,
    Claims,
    Media,
    document_text,
    file_part,
    media_kind,
    parse_media,
    read_claims,
    text_in,
)
from context_node.messages.shapes import Part
from context_node.tokens.files import Size, measure_media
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

_MODEL_OF = {"anthropic": "claude-3", "google": "gemini-2.5"}


def media_tokens(part: Part, media: Media | None, rates: Rates) -> int | str:
    """The cost of a media part in tokens, or the text to count if it is a text file. `media` is
    None if the part has no content that a provider could load. Never raises."""
    if text := text_in(media) if media else document_text(part):
        stub = parse_stub(media.data) if media else None
        return min(MEDIA_TOKENS_MAX, stub.measures.text_tokens) if stub else text
    claims = read_claims(part, MEASURE_MAX)
    if rates is NO_MODEL:
        models = (_MODEL_OF[name] for name in claims.providers if name in _MODEL_OF)
        rates = find_rates("", next(models, ""))
    media = media or Media(media_kind(part), "")
    return min(MEDIA_TOKENS_MAX, _binary_tokens(media, claims, rates))


def stub_tokens(stub: Stub, rates: Rates) -> int | None:
    """The cost of a file in a member that no format knows; None unless its content is media."""
    mime = media_type(stub)
    if not mime.startswith(BINARY_TYPES):
        return None
    part = file_part(mime, stub.text)
    cost = media_tokens(part, parse_media(part), rates)
    return cost if isinstance(cost, int) else None


def _binary_tokens(media: Media, claims: Claims, rates: Rates) -> int:
    # Some hosts read documents for every model.
    if rates.media is not None and media.kind not in (*rates.media, "file"):
        return NOTE_TOKENS
    if media.kind == "image":
        return rates.image(_size(media, claims) or rates.unknown_size, claims.detail)
    if media.kind == "file":
        return math.ceil(claims.pages or _pages(media)) * rates.page
    seconds = claims.duration_s or _seconds(media)
    if media.kind == "video":
        return math.ceil(seconds) * rates.video_per_s
    return math.ceil(seconds * rates.audio_per_s)


def _size(media: Media, claims: Claims) -> Size | None:
    if claims.width and claims.height:
        return math.ceil(claims.width), math.ceil(claims.height)
    measures, _ = measure_media(media)
    return measures[:2] if measures.width else None


def _pages(media: Media) -> int:
    measures, size = measure_media(media)
    # A page of text may be much smaller. But it has a stream, which no encryption hides.
    return measures.pages or min(GUESSED_PAGES_MAX, max(1 + size // PAGE_BYTES, measures.streams))


def _seconds(media: Media) -> float:
    measures, size = measure_media(media)
    if not size:
        return DEFAULT_S
    if media.mime.lower().startswith(("audio/pcm", "audio/l16")):
        return size / PCM_BYTES_PER_S
    is_credible = 0 < measures.duration_s <= MEASURE_MAX
    return measures.duration_s if is_credible else size / BYTES_PER_S[media.kind]
