"""Decides which files a request can contain, depending on the model, the provider and the format.

The model catalog lists the kinds of media that each model reads. A model that is not listed is sent
every file that the format allows, because an error from the provider is easier to notice than an
answer that was written without the picture.

Sources: Bedrock's limits are from `Message.content` in botocore 1.45.8. Gemini's error for Word
documents is in googleapis/python-genai#829. Mistral's document types are from an error in
mistralai/client-python#217, and their shape is `DocumentURLChunk` of mistralai 3.14.0.
"""

import re
from base64 import urlsafe_b64decode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from math import inf
from typing import NamedTuple
from urllib.parse import parse_qsl

from msgspec import DecodeError, json

from context_windows.formats.omissions import Reason
from context_windows.formats.rules.request_rules import Target
from context_windows.formats.turns import ASSISTANT
from context_windows.messages.file_stubs import base64_chars
from context_windows.messages.media import (
    BEDROCK_FORMATS,
    IMAGE_TYPES,
    PDF,
    UNREADABLE,
    Media,
    is_error_page,
)
from context_windows.messages.parts import Piece
from context_windows.messages.shapes import object_or_empty, source_format
from context_windows.models.catalog import typical_profile
from context_windows.models.profiles import MediaLimits, Provider

MB = 2**20

UNLOADABLE = Reason("media_unreadable", "a file that the model's provider cannot load")


BEDROCK = MediaLimits(
    images=20,
    image_bytes=5 * MB,
    side_px=8000,
    documents=5,
    document_bytes=6 * MB,
    file_bytes=22 * MB,
)
"""The media limits of Bedrock's Converse API, which apply in addition to the model's own limits."""


class Load(NamedTuple):
    """The number of images, documents, pages and bytes in one or more files, for comparison with a
    provider's limits on a request."""

    images: int = 0
    large_images: int = 0
    documents: int = 0
    pages: int = 0
    file_bytes: int = 0
    side_px: int = 0
    """The longer side of an image, in pixels. Meaningful only for a single file, not for a sum."""

    def plus(self, other: Load, times: int = 1) -> Load:
        return Load(*(first + times * second for first, second in zip(self, other, strict=True)))


_PROVIDERS: dict[str, Provider] = {
    "anthropic": "anthropic",
    "bedrock": "amazon",
    "gemini": "google",
    "openai": "openai",
    "openai-responses": "openai",
}
"""Maps each provider's own message format to that provider. A file id in a message is assumed to
refer to an upload at the provider of the message's format."""
_STORES: dict[str, Provider] = {
    "gs://": "google",
    "https://generativelanguage.googleapis.com/": "google",
    "s3://": "amazon",
}
_GOOGLE_IMAGES = IMAGE_TYPES | {"image/heic", "image/heif"}
_NOT_FOR_GOOGLE = ("application/vnd.", "application/msword", "application/epub", "application/zip")
"""Prefixes of the media types that Gemini rejects: office documents and archives."""
_MISTRAL_DOCUMENTS = (
    *(PDF, "", "application/epub+zip", "application/vnd.oasis.opendocument.text"),
    "application/vnd.openxmlformats-officedocument.wordprocessingml.document",
    "application/vnd.openxmlformats-officedocument.presentationml.presentation",
)
_ENDINGS = {
    **{name: f"image/{name}" for name in ("bmp", "tif", "tiff", "avif", "heic", "ico")},
    **{name: f"audio/{name}" for name in ("mp3", "wav", "ogg", "flac", "m4a")},
    **{name: f"video/{name}" for name in ("mp4", "webm", "mov")},
    "svg": "image/svg+xml",
}
"""Media types by file extension, for a URL without a declared type. Lists only the types that some
models reject."""
_KINDS = {"image": "images", "audio": "sound", "video": "video", "file": "documents"}


def expiry_s(url: str) -> float:
    """Return the expiry time that a signed URL states, in Unix seconds, or infinity if it has
    none."""
    pairs = parse_qsl(url.partition("?")[2][:QUERY_CHARS_MAX])
    query = {_VENDOR.sub("", name.lower()): value for name, value in pairs}
    with suppress(KeyError, ValueError, TypeError, OverflowError, RecursionError, DecodeError):
        if "signature" in query:  # S3, CloudFront, Google Cloud Storage and compatible stores
            start = unix_s(query["date"]) if "date" in query else 0
            return start + int(query["expires"])
        if "sig" in query:  # Azure, which hosts DALL·E's images
            return unix_s(query["se"])
        if "hm" in query:  # Discord
            return int(query["ex"], 16)
        claims = query["token"].partition(".")[2].partition(".")[0]  # a JWT, as Supabase uses
        return float(object_or_empty(json.decode(urlsafe_b64decode(claims + "==")))["exp"])
    return inf


QUERY_CHARS_MAX = 8192
_VENDOR = re.compile("^x-[a-z]+-")


def unix_s(time: str | datetime) -> float:
    """Convert a time to Unix seconds, assuming UTC if it has no time zone. Raises `ValueError` for
    a string that is not ISO 8601."""
    moment = datetime.fromisoformat(time) if isinstance(time, str) else time
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


def _typed_by_extension(media: Media) -> Media:
    """Return the file with the media type that its URL's extension implies, such as `image/bmp`.
    The file is unchanged if the extension is unknown or contradicts it, as `.mp3` does for an
    image."""
    mime = _ENDINGS.get(media.url.partition("?")[0].rpartition(".")[2].lower(), "")
    if mime and (media.kind == "file" or mime.startswith(media.kind)):
        return media._replace(kind=mime.partition("/")[0], mime=mime)
    return media


def _storing_provider(piece: Piece, media: Media) -> Provider | None:
    """The provider that stores an uploaded file; None for inline data and public URLs."""
    uploaded_to = _PROVIDERS.get(source_format(piece.message)) if media.file_id else None
    return next((by for url, by in _STORES.items() if media.url.startswith(url)), uploaded_to)


def _is_pdf(media: Media) -> bool:
    """Whether the file is a PDF. A document without a media type is assumed to be one."""
    return media.kind == "file" and media.mime in (PDF, "")


class MediaRules:
    """Decides which files one request can contain, and checks them against the size limits."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._format, self._model, self._rules = target.format, target.model, target.rules
        self._is_google = target.format == "gemini" or target.model.provider == "google"
        self._is_named = bool(target.model.name) or target.format in _PROVIDERS
        """Whether the request's recipient is known, from the model's name or from the format."""
        self._limits = self._request_limits()
        self._amounts = self._limited_amounts()

    def _request_limits(self) -> MediaLimits:
        limits, provider = self._model.media_limits, _PROVIDERS.get(self._format)
        is_stricter_api = (
            provider in ("anthropic", "google") and self._model.provider != "anthropic"
        )
        if provider and (limits is None or (is_stricter_api and provider != self._model.provider)):
            limits = typical_profile(provider).media_limits
        limits = limits or MediaLimits()
        if self._format == "bedrock":
            model_limits = asdict(limits)
            limits = MediaLimits(
                **{name: min(model_limits[name], most) for name, most in asdict(BEDROCK).items()}
            )
        if self._rules.images_max is not None:
            limits = replace(limits, images=min(limits.images, self._rules.images_max))
        return limits

    def _limited_amounts(self) -> dict[Reason, tuple[float, Callable[[Load, Load], int]]]:
        """Return the limits on all files of a request together, such as the number of images.

        Maps the reason to report when a limit is exceeded to `(limit, amount)`.
        `amount(load, total)` is how much of the limit the files in `load` use, in a request whose
        files add up to `total`.
        """
        limits = self._limits
        amounts: dict[str, tuple[float, Callable[[Load, Load], int]]] = {
            "images": (limits.images, lambda load, _: load.images),
            "images if one is large": (
                limits.images_with_large,
                lambda load, total: load.images if total.large_images else 0,
            ),
            "documents": (limits.documents, lambda load, _: load.documents),
            "pages": (limits.pages, lambda load, _: load.pages),
            "bytes of files": (limits.file_bytes, lambda load, _: load.file_bytes),
        }
        return {
            Reason("media_over_limit", f"the model takes {limit:,.0f} {name}"): (limit, amount)
            for name, (limit, amount) in amounts.items()
            if limit != inf
        }

    def why_not(self, piece: Piece, media: Media, is_result: bool) -> Reason | None:
        """Return why the model cannot receive a file, given its type, sender and location; None if
        it can. `is_result` is true for a file in a tool result. `why_unfit` checks the size."""
        kinds = self._model.media
        if media.url and (not media.mime or "*" in media.mime):
            media = _typed_by_extension(media)
        # Bedrock reads documents for every model.
        is_read = media.kind == "file" and self._format == "bedrock"
        if kinds is not None and media.kind not in kinds and not is_read:
            return Reason("media_unsupported", f"the model takes no {_KINDS[media.kind]}")
        if not is_result and not self._takes_from_speaker(piece, media):
            return Reason("media_unsupported", "the model takes files from a user only")
        if not self._can_load(piece, media, is_result):
            return UNLOADABLE
        if is_error_page(media):
            return Reason("media_unreadable", "the file is no image")
        if not self._takes_type(piece, media):
            name = media.mime[:80] or "file of an unknown type"
            return Reason("media_unsupported", f"the model takes no {name} like this")
        return None

    def _is_native(self, piece: Piece) -> bool:
        """Whether the client sent this content in the request's format, and that format is a
        provider's API instead of a framework such as LangChain."""
        return source_format(piece.message) == self._format and self._format in _PROVIDERS

    def _takes_from_speaker(self, piece: Piece, media: Media) -> bool:
        role = piece.message["role"]
        if role in ("system", "developer"):
            return self._is_native(piece) and self._format.startswith("openai")
        if role != ASSISTANT or not self._is_named:
            return True
        is_native_openai = self._is_native(piece) and self._format.startswith("openai")
        return is_native_openai or (
            self._is_google and self._format != "openai" and bool(media.data)
        )

    def _can_load(self, piece: Piece, media: Media, is_result: bool) -> bool:
        """Whether the model's provider can fetch the file. An uploaded file is available only to
        the provider that stores it."""
        owner = _storing_provider(piece, media)
        if owner == "amazon" and self._model.provider == "anthropic":
            return self._is_native(piece) and is_result and media.kind == "file"
        if owner == "amazon" and is_result and self._model.provider == "amazon":
            return media.kind == "image" and self._format == "bedrock"
        if owner is None or (owner == "google" and self._is_google):
            return True
        if self._format in _PROVIDERS:
            return _PROVIDERS[self._format] == owner
        return self._target.may_be_from(owner)

    def _takes_type(self, piece: Piece, media: Media) -> bool:
        if media.kind == "image" and self._is_named:
            types = _GOOGLE_IMAGES if self._is_google else IMAGE_TYPES
            if media.mime not in (*types, "image/*", ""):
                return False
        if self._is_google and media.mime.startswith(_NOT_FOR_GOOGLE):
            return False
        is_unchanged = self._is_native(piece) and not media.is_mislabelled
        if self._format == "openai" and piece.part["type"] == "file" and not self._rules.file_parts:
            is_unchanged = False
        return (is_unchanged and self._trusts(media)) or self._carries(media)

    def _trusts(self, media: Media) -> bool:
        """Whether a file that the client sent in the request's own format is assumed to be
        acceptable, without checking its type against the types that the format is known to
        support."""
        if self._format == "openai" and media.kind == "file" and media.data:
            return self._model.media is None or media.mime == PDF
        return self._format != "anthropic"

    def _carries(self, media: Media) -> bool:
        """Whether the request's format can represent this file when it comes from another
        format."""
        kind, mime = media.kind, media.mime
        match self._format:
            case "openai":
                return self._chat_api_carries(media)
            case "openai-responses":
                return kind in ("image", "file")
            case "anthropic":
                return kind == "image" or _is_pdf(media)
            case "gemini":
                return bool(media.data_url) and "*" not in mime and bool(mime or media.url)
            case "bedrock":
                return mime in BEDROCK_FORMATS and bool(media.data or media.url.startswith("s3:"))
        return self._framework_carries(media)

    def _chat_api_carries(self, media: Media) -> bool:
        """Whether a Chat Completions request can contain the file."""
        if media.kind == "audio":
            return bool(media.data) and BEDROCK_FORMATS.get(media.mime) in ("mp3", "wav")
        if media.kind == "image":
            return bool(media.data_url)
        if self._rules.file_parts:
            return _is_pdf(media) and not media.url
        # Mistral's API reads documents, but a server that runs its open weights does not.
        is_supported = media.kind == "file" and media.mime in _MISTRAL_DOCUMENTS
        has_content = bool(media.url or (media.data and media.mime))
        return is_supported and has_content and not self._rules.chat_template

    def _framework_carries(self, media: Media) -> bool:
        """Whether LangChain or the AI SDK can pass the file on to the model."""
        is_langchain, is_document = self._format == "langchain", media.kind == "file"
        if is_langchain and is_document and media.url and not self._rules.file_urls:
            return False
        if not (media.data_url or is_langchain):
            return False
        return not is_document or _is_pdf(media) or self._is_google or not self._model.name

    def keeps_text(self, piece: Piece, media: Media) -> bool:
        """Whether a text file is sent as a file, instead of as plain text. Most providers accept no
        text files."""
        if self._is_google and self._format != "openai":
            return True
        kinds = self._model.media
        is_read = self._format == "bedrock" or kinds is None or "file" in kinds
        return is_read and self._is_native(piece) and self._trusts(media)

    def has_documents(self, piece: Piece) -> bool:
        """Whether a Claude or Bedrock `document` block that contains text can be sent unchanged."""
        if self._format == "langchain" and source_format(piece.message) == "langchain":
            return self._target.may_be_from("anthropic")
        return self._format == "anthropic" or (self._format == "bedrock" and self._is_native(piece))

    def is_lost(self, piece: Piece) -> bool:
        """Whether to drop a file part in which no data, URL or file id was found."""
        # A part in the provider's own format is usually kept, because it may refer to the file in a
        # way that is newer than this code.
        is_text = object_or_empty(piece.part.get("source")).get("type") in ("text", "content")
        return not is_text and (not self._is_native(piece) or "transcript" in piece.part)

    def load(self, media: Media, measure: Callable[[Media], int]) -> Load:
        """Return the images, documents, pages and bytes that a file adds to a request. `measure`
        returns an image's longer side in pixels, or a PDF's number of pages."""
        limits, size = self._limits, base64_chars(media.data)
        if media.kind == "image":
            side = measure(media) if media.data and limits.side_px != inf else 0
            large_images = 1 if side > limits.large_side_px else 0
            return Load(1, large_images, file_bytes=size, side_px=side)
        pages = measure(media) if media.mime == PDF and media.data else 0
        return Load(documents=1 if media.kind == "file" else 0, pages=pages, file_bytes=size)

    def why_unfit(self, media: Media, load: Load) -> Reason | None:
        """Return why a single file is too large or cannot be opened; None if it is acceptable."""
        limits = self._limits
        if load.pages == UNREADABLE:
            return Reason("media_unreadable", "the file is no PDF, is cut off, or needs a password")
        if load.side_px > limits.side_px:
            why = f"the model takes images of {limits.side_px:,.0f} pixels a side"
            return Reason("media_over_limit", why)
        most = {"image": limits.image_bytes, "file": limits.document_bytes}.get(media.kind, inf)
        if load.file_bytes > most:
            why = f"the model takes {_KINDS[media.kind]} of {most:,.0f} bytes in base64"
            return Reason("media_over_limit", why)
        return None

    def excess(self, load: Load) -> Reason | None:
        """Check the totals of some files against the limits of a request, such as the number of
        images. Returns the first exceeded limit as a reason to report, or None if all are met."""
        amounts = self._amounts.items()
        return next((why for why, (limit, amount) in amounts if amount(load, load) > limit), None)

    def relieves(self, excess: Reason, total: Load, file: Load, share: float) -> bool:
        """Whether a file should be dropped to get below an exceeded limit, which `excess` names.

        That is so if the file counts toward the limit, and the request's `total` is still above
        `share` times the limit.
        """
        limit, amount = self._amounts[excess]
        return amount(total, total) > share * limit and amount(file, total) > 0
