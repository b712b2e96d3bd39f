"""Images, files, audio and video in the dialects of all SDKs, read into one shape."""

import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from string import ascii_letters, digits
from typing import Any, NamedTuple
from urllib.parse import unquote

from context_windows.messages.file_stubs import Spelling, parse_stub
from context_windows.messages.shapes import Part, object_or_empty, provider_options, string_or_empty

PDF = "application/pdf"
UNKNOWN_TYPE = "application/octet-stream"
BINARY_TYPES = ("image/", "audio/", "video/", PDF)
"""The beginnings of the media types that a model does not read as text."""

MIME_FIELDS = ("mediaType", "media_type", "mimeType", "mime_type")
"""The members in which an object may state its media type."""

DATA_FIELDS = ("data", "blob", "base64")
"""The members of an object that may be base64."""

IMAGE_STARTS = ("iVBORw0KGg", "/9j/", "R0lGOD", "UklGR")
"""How the base64 of a PNG, a JPEG, a GIF and a WebP begins."""
PDF_START = "JVBERi0"

UNREADABLE = -1
"""The number of pages of a PDF that is cut off, needs a password, or is no PDF."""

SPEECH_TYPES = ("audio", "input_audio", "output_audio")
"""The types of parts that may have a `transcript`: in OpenAI's answers and Realtime items."""

GENERATED_IMAGE = "image_generation_call"
"""The type of OpenAI's item that has an image in its `result`."""


class Media(NamedTuple):
    """A file of any kind. One of `data`, `url` and `file_id` says where its content is."""

    kind: str
    """image, audio, video or file."""
    mime: str
    """Its IANA media type, "" if unknown."""
    data: str = ""
    """Base64, or its stub (`file_stubs`)."""
    url: str = ""
    file_id: str = ""
    """An id that only the provider to which it was uploaded knows."""
    name: str = ""
    is_mislabelled: bool = False
    """Whether its part states another type than its bytes show. `mime` is that of the bytes."""

    @property
    def data_url(self) -> str:
        """The content as one URL: inline as `data:`, else where it lies."""
        return f"data:{self.mime};base64,{self.data}" if self.data else self.url


class Claims(NamedTuple):
    """What a part states about its file. 0 or "" stands for what it does not state."""

    width: float
    height: float
    pages: float
    duration_s: float
    detail: str
    """OpenAI's setting for the resolution of an image."""
    providers: list[str]
    """Those that the part names. Anthropic's parts have a `source`, and the AI SDK's have options
    by provider."""


def parse_media(part: Part) -> Media | None:
    """The media that a part carries in any SDK's shape, None if it is no media or has no
    content."""
    row = MEDIA_TYPES.get(part["type"])
    return row.read(part) if row else None


def is_empty_file(part: Part) -> bool:
    """Whether a media part has its file inline, but that is empty or no base64, as a failed upload
    or screenshot leaves it."""
    if part["type"] not in MEDIA_TYPES or parse_media(part) or document_text(part):
        return False
    holders = (part, *[object_or_empty(part.get(name)) for name in _NESTED])
    return any(_has_inline_field(holder, part) for holder in holders)


def _has_inline_field(holder: dict[str, Any], part: Part) -> bool:
    """Whether `holder`, which is a media part or an object inside it, has a field that is meant to
    contain a file's base64."""
    is_binary = part["type"].startswith("input_") or stated_mime(holder).startswith(BINARY_TYPES)
    for name in (*DATA_FIELDS, "file_data", "image_url", "url"):
        if not isinstance(value := holder.get(name), str):
            continue
        if value.startswith("data:") and value.partition(",")[0].endswith(";base64"):
            return True
        # Ordinary JSON, such as a directory listing, uses these field names too.
        is_base64 = (is_binary or name == "file_data") and name != "url" and ":" not in value
        if is_base64 or (not value and holder is not part):
            return True
    return False


def file_part(mime: str, data: str) -> Part:
    """The part for base64 or a data URL."""
    return {"type": "file", "mediaType": mime, "data": data}


def stated_mime(holder: Mapping[str, Any]) -> str:
    """The media type that an object states, "" if it states none."""
    return next((holder[name] for name in MIME_FIELDS if type(holder.get(name)) is str), "")


def media_kind(part: Mapping[str, Any]) -> str:
    """The `Media.kind` of a file by its labels, also if it has no content."""
    row = MEDIA_TYPES.get(str(part.get("type")))
    return _kind(row.kind if row else "file", stated_mime(part))


def is_media_block(value: Mapping[str, Any]) -> bool:
    """Whether an object in a tool's output has the type of a media part, and is no ordinary JSON.
    That has such types too, as in a list of files."""
    row = MEDIA_TYPES.get(str(value.get("type")))
    return row is not None and (row.kind != "file" or any(name in value for name in _FILE_FIELDS))


_FILE_FIELDS = (*DATA_FIELDS, *MIME_FIELDS, "source", "file", "file_data", "file_id")


def read_claims(part: Part, number_max: int) -> Claims:
    """The claims of a media part. A number counts only if it is in `(0, number_max]`."""
    nested = (part.get(name) for name in _NESTED)
    holders = [part, *(each for each in nested if isinstance(each, dict))]

    def number(*names: str) -> float:
        given: list[Any] = [holder.get(name) for holder in holders for name in names]
        return next((n for n in given if type(n) in (int, float) and 0 < n <= number_max), 0)

    providers = list(provider_options(part))
    if isinstance(part.get("source"), dict):  # Only Anthropic's blocks have this field.
        providers.append("anthropic")
    return Claims(
        width=number("width"),
        height=number("height"),
        pages=number("pages", "page_count", "pageCount"),
        duration_s=number("duration_s", "duration", "seconds"),
        detail=next((each["detail"] for each in holders if type(each.get("detail")) is str), ""),
        providers=providers,
    )


_NESTED = ("image_url", "image", "file", "input_audio", "audio", "video", "source")
"""The members of a part in which an object may describe its file."""


def document_text(part: Part) -> str:
    """The text of a file that is not in base64: Anthropic's documents, and a `data:` URL."""
    source, url = object_or_empty(part.get("source")), string_or_empty(part.get("url"))
    if source.get("type") not in ("text", "content"):
        return unquote(url.partition(",")[2]) if url.startswith("data:text/") else ""
    content = source.get("data") or source.get("content")
    if isinstance(content, list):
        return "\n".join(str(each.get("text", "")) for each in content if type(each) is dict)
    return string_or_empty(content)


def _build_media(
    kind: str, mime: Any, location: Any, name: Any = None, file_id: Any = None
) -> Media | None:
    """`where` is a URL, a `data:` URL or plain base64. None if no provider could load it, such as a
    `blob:` URL, which only the browser knows."""
    mime = mime if isinstance(mime, str) else ""
    name = name if isinstance(name, str) else ""
    if not isinstance(location, str) or not location:
        return Media(kind, mime, file_id=file_id, name=name) if isinstance(file_id, str) else None
    if location.startswith("data:"):
        header, comma, data = location[5:].partition(",")
        if not comma or not header.endswith(";base64"):
            return None  # text that is not base64 is rare, and no provider takes it as a file
        mime = header[: -len(";base64")].partition(";")[0] or mime
    elif location.startswith(("http://", "https://", "gs://", "s3://")):
        return Media(_kind(kind, mime), mime, url=location, name=name)
    else:
        data = location
    data = _standard_base64(data)
    found = detect_mime(data, mime)
    # A part without any type needs none, but a data URL does.
    is_stated = location.startswith("data:") or ("/" in mime and "*" not in mime)
    media = Media(_kind(kind, found), found, data, name=name)
    return media._replace(is_mislabelled=is_stated and found != mime) if data else None


def _standard_base64(data: str) -> str:
    """The same bytes in the only alphabet that all providers read, "" if there are none. Gemini's
    SDK writes the alphabet for URLs, and mail programs write lines."""
    if stub := parse_stub(data):
        return stub.spelled(Spelling())
    # Releases of Python decode surplus or inner padding differently, so none may pass.
    padding = data.encode().translate(None, _ALPHABET).decode()
    if len(data) % 4 == 0 and padding in ("", "=", "==") and data.endswith(padding):
        return data  # Ten times faster than decoding it.
    plain = re.sub(r"[\s=]", "", data)
    try:
        return b64encode(b64decode(plain + "=" * (-len(plain) % 4), b"-_", True)).decode()
    except ValueError:
        return ""


_ALPHABET = f"{ascii_letters}{digits}+/".encode()

# fmt: off
_BEGINNINGS = [
    (re.compile(pattern, re.DOTALL).match, mimes.split())
    for pattern, mimes in (
        (rb"\x89PNG", "image/png"),
        (rb"\xff\xd8\xff", "image/jpeg"),
        (rb"GIF8", "image/gif"),
        (rb"RIFF....WEBP", "image/webp"),
        (rb"BM....\0\0\0\0", "image/bmp"),
        (rb"II\*\0|MM\0\*", "image/tiff"),
        (rb"(?:\xef\xbb\xbf)?\s*(?:<[?!].*)?<(?:!DOCTYPE )?svg", "image/svg+xml"),
        (rb"....ftyp(?:hei[cxms]|m[is]f1)", "image/heic image/heif image/avif"),
        (rb"....ftypavi[fs]", "image/avif"),
        (rb"%PDF-", PDF),
        (rb"RIFF....WAVE", "audio/wav audio/x-wav audio/wave audio/vnd.wave"),
        (rb"\xff[\xe2\xe3\xf2\xf3\xfa\xfb]", "audio/mpeg audio/mp3"),
        (rb"ID3[\2-\4]", "audio/mpeg audio/mp3 audio/aac audio/flac"),
        (rb"\xff[\xf0\xf1\xf8\xf9]", "audio/aac audio/x-aac"),
        (rb"fLaC", "audio/flac audio/x-flac"),
        (rb"OggS", "audio/ogg audio/opus video/ogg"),
        (rb"FORM....AIF", "audio/aiff audio/x-aiff"),
        (rb"....ftypM4A", "audio/mp4 audio/m4a audio/x-m4a audio/aac"),
        (rb"....ftyp", "video/mp4 video/quicktime video/mov video/3gpp"
                       " audio/mp4 audio/m4a audio/x-m4a"),
        (rb"\x1aE\xdf\xa3", "video/webm video/x-matroska audio/webm audio/x-matroska"),
    )
]
"""What a file begins with, and the types that it may have then, the usual one first."""
# fmt: on


def detect_mime(data: str, stated: str) -> str:
    """Clients name a type by a file's ending, or say `image/*`. Providers refuse a wrong one."""
    if stated.startswith(("audio/pcm", "audio/L16", "audio/l16")):
        return stated  # Raw samples may begin with anything.
    if "/" in stated and "*" not in stated and not stated.startswith((*BINARY_TYPES, UNKNOWN_TYPE)):
        return stated
    try:
        beginning = b64decode(data[:512])
    except ValueError:
        return stated
    mimes = next((mimes for matches, mimes in _BEGINNINGS if matches(beginning)), [stated])
    if stated.partition(";")[0] in mimes:
        return stated
    family = stated.partition("/")[0]
    return next((mime for mime in mimes if mime.startswith(f"{family}/")), mimes[0])


def is_error_page(media: Media) -> bool:
    """Whether an inline image is HTML, XML or JSON, as a failed download leaves it."""
    is_image = media.kind == "image" and "svg" not in media.mime
    return is_image and _MARKUP.match(b64decode(media.data[:64])) is not None


_MARKUP = re.compile(rb'(?:\xef\xbb\xbf)?\s*(?:<[!?a-zA-Z]|\{\s*")')


def relabelled(part: Part, media: Media) -> Part:
    """A file's part in its own shape, with the type that its bytes have."""
    result = {}
    for name, value in part.items():
        if name in MIME_FIELDS:
            value = media.mime
        elif name == "format":
            value = BEDROCK_FORMATS.get(media.mime, value)
        elif isinstance(value, dict):
            value = relabelled(value, media)
        elif isinstance(value, str) and value.startswith("data:"):
            value = media.data_url
        result[name] = value
    return result


def decoded_text(data: str) -> str:
    """The text in base64, "" if there is none. For a stub it is the stub of the text."""
    if stub := parse_stub(data):
        return stub.spelled(Spelling(is_text=True)) if stub.measures.text_tokens else ""
    try:
        return b64decode(data, validate=True).decode()
    except ValueError:
        return ""


def text_in(media: Media) -> str:
    """What a file of text says, behind its name. "" for all other media."""
    family, _, subtype = media.mime.partition(";")[0].lower().partition("/")
    text = decoded_text(media.data) if family == "text" or subtype in _TEXT_SUBTYPES else ""
    if not text.strip():
        return ""
    return f"{media.name}:\n{text}" if media.name else text


_TEXT_SUBTYPES = ("json", "xml", "yaml", "x-yaml", "csv")
IMAGE_TYPES = frozenset({"image/jpeg", "image/png", "image/gif", "image/webp"})


def _kind(kind: str, mime: str) -> str:
    top = mime.partition("/")[0]
    return top if kind == "file" and top in ("image", "audio", "video") else kind


def _input_image(part: Part) -> Media | None:  # openai-responses
    return _build_media("image", "image/*", part.get("image_url"), file_id=part.get("file_id"))


def _input_audio(part: Part) -> Media | None:  # openai
    value = part.get("input_audio")
    if not isinstance(value, dict):  # Mistral has the base64 or the URL itself there.
        location = value or part.get("audio_url")
        return _build_media("audio", "audio/*", location, file_id=part.get("file_id"))
    format = value.get("format")
    mime = "audio/mpeg" if format == "mp3" else f"audio/{format or 'wav'}"
    return _build_media("audio", mime, value.get("data"))


def _by_url(part: Part) -> Media | None:  # openai as Mistral, OpenRouter and vLLM have it
    kind = part["type"].removesuffix("_url")
    value = part.get(part["type"])
    location = value.get("url") if isinstance(value, dict) else value
    if kind == "document":
        return _build_media("file", "", location, part.get("document_name"))
    return _build_media(kind, f"{kind}/*", location)


def _input_file(part: Part) -> Media | None:  # openai-responses, and `file` of openai
    location = part.get("file_data") or part.get("file_url")
    name = part.get("filename")
    mime = PDF if string_or_empty(name).lower().endswith(".pdf") else ""
    return _build_media("file", mime, location, name, part.get("file_id"))


def _file(part: Part) -> Media | None:  # openai nests it, ai-sdk and langchain do not
    if isinstance(part.get("file"), dict):
        return _input_file(part["file"])
    mime = part.get("mediaType") or part.get("mime_type")
    return _build_media("file", mime, _location(part), part.get("filename"), part.get("file_id"))


def _image(part: Part) -> Media | None:  # anthropic, ai-sdk-model, langchain
    if isinstance(part.get("source"), dict):
        return _source(part, "image")
    mime = part.get("mediaType") or part.get("mime_type") or "image/*"
    return _build_media(
        "image", mime, part.get("image") or _location(part), None, part.get("file_id")
    )


def _location(part: Part) -> Any:
    """`data` of ai 7 and of uploads is an object: {"type": "url" or "data" or "reference", …}."""
    data = part.get("data")
    if isinstance(data, dict):
        data = data.get("data") or data.get("url")
    url = part.get("url")
    if isinstance(url, str) and url:
        return url if ":" in url else None  # A relative URL means something to the app only.
    return data or part.get("base64")


def _source(part: Part, kind: str = "file") -> Media | None:  # anthropic
    source = part.get("source")
    if not isinstance(source, dict) or source.get("type") not in ("base64", "url", "file"):
        return None
    mime = source.get("media_type") or (PDF if kind == "file" else "image/*")
    location = source.get("data") or source.get("url")
    return _build_media(kind, mime, location, part.get("title"), source.get("file_id"))


def _plain(part: Part) -> Media | None:  # langchain, and `audio` of an openai answer
    kind = part["type"].removeprefix("output_")
    mime = part.get("mime_type") or part.get("mediaType") or f"{kind}/*"
    return _build_media(kind, mime, _location(part), None, part.get("file_id"))


class _MediaType(NamedTuple):
    kind: str
    read: Callable[[Part], Media | None]


MEDIA_TYPES = {
    **dict.fromkeys(("image", "image-data", "image-url"), _MediaType("image", _image)),
    **dict.fromkeys(("input_image", "computer_screenshot"), _MediaType("image", _input_image)),
    **dict.fromkeys(("file", "file-data", "file-url", "media"), _MediaType("file", _file)),
    **{f"{kind}_url": _MediaType(kind, _by_url) for kind in ("image", "audio", "video")},
    **dict.fromkeys(("audio", "output_audio"), _MediaType("audio", _plain)),
    "video": _MediaType("video", _plain),
    "document": _MediaType("file", _source),
    "document_url": _MediaType("file", _by_url),
    "input_audio": _MediaType("audio", _input_audio),
    "input_file": _MediaType("file", _input_file),
}
"""The values of `type` for media parts, in this product and in the common SDKs."""

_OFFICE = "application/vnd.openxmlformats-officedocument"
# fmt: off
BEDROCK_FORMATS = {
    "image/png": "png", "image/jpeg": "jpeg", "image/gif": "gif", "image/webp": "webp",
    "application/pdf": "pdf", "application/msword": "doc", "application/vnd.ms-excel": "xls",
    f"{_OFFICE}.wordprocessingml.document": "docx", f"{_OFFICE}.spreadsheetml.sheet": "xlsx",
    "text/plain": "txt", "text/csv": "csv", "text/html": "html", "text/markdown": "md",
    "video/mp4": "mp4", "video/webm": "webm", "video/quicktime": "mov", "video/mpeg": "mpeg",
    "video/x-matroska": "mkv", "video/x-flv": "flv", "video/x-ms-wmv": "wmv",
    "video/3gpp": "three_gp",
    "audio/mpeg": "mp3", "audio/wav": "wav", "audio/ogg": "ogg", "audio/flac": "flac",
    "audio/aac": "aac", "audio/mp4": "m4a", "audio/webm": "webm", "audio/opus": "opus",
    "audio/mp3": "mp3", "audio/x-wav": "wav", "audio/wave": "wav", "audio/x-m4a": "m4a",
}
"""The `format` of Bedrock's blocks, by media type."""
# fmt: on
