"""Images, files, audio and video in the dialects of all SDKs, read into one shape."""

import re
from base64 import b64decode, b64encode
from string import ascii_letters, digits
from typing import Any, NamedTuple

from context_node.messages.file_stubs import Spelling, parse_stub
from context_node.messages.shapes import Part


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


def parse_media(part: Part) -> Media | None:
    """The media that a part carries in any SDK's shape, None if it is no media or has no
    content."""
    reader = _READERS.get(part["type"])
    return reader(part) if reader else None


def is_media(part_type: str) -> bool:
    return part_type in _READERS


def _made(kind: str, mime: Any, where: Any, name: Any = None, file_id: Any = None) -> Media | None:
    """`where` is a URL, a `data:` URL or plain base64. None if no provider could load it, such as a
    `blob:` URL, which only the browser knows."""
    mime = mime if isinstance(mime, str) else ""
    name = name if isinstance(name, str) else ""
    if not isinstance(where, str) or not where:
        return Media(kind, mime, file_id=file_id, name=name) if isinstance(file_id, str) else None
    if where.startswith("data:"):
        header, comma, data = where[5:].partition(",")
        if not comma or not header.endswith(";base64"):
            return None  # text that is not base64 is rare, and no provider takes it as a file
        mime = header[: -len(";base64")].partition(";")[0] or mime
    elif where.startswith(("http://", "https://", "gs://", "s3://")):
        return Media(_kind(kind, mime), mime, url=where, name=name)
    else:
        data = where
    data = _standard_base64(data)
    found = detect_mime(data, mime)
    # A part without any type needs none, but a data URL does.
    is_stated = where.startswith("data:") or ("/" in mime and "*" not in mime)
    made = Media(_kind(kind, found), found, data, name=name)
    return made._replace(is_mislabelled=is_stated and found != mime) if data else None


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

PDF = "application/pdf"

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
_BINARY = ("image/", "audio/", "video/", PDF, "application/octet-stream")


def detect_mime(data: str, said: str) -> str:
    """Clients name a type by a file's ending, or say `image/*`. Providers refuse a wrong one."""
    if said.startswith(("audio/pcm", "audio/L16", "audio/l16")):
        return said  # Raw samples may begin with anything.
    if "/" in said and "*" not in said and not said.startswith(_BINARY):
        return said
    try:
        beginning = b64decode(data[:512])
    except ValueError:
        return said
    mimes = next((mimes for matches, mimes in _BEGINNINGS if matches(beginning)), [said])
    if said.partition(";")[0] in mimes:
        return said
    family = said.partition("/")[0]
    return next((mime for mime in mimes if mime.startswith(f"{family}/")), mimes[0])


def relabelled(part: Part, media: Media) -> Part:
    """A file's part in its own shape, with the type that its bytes have."""
    made = {}
    for name, value in part.items():
        if name in ("mediaType", "media_type", "mimeType", "mime_type"):
            value = media.mime
        elif name == "format":
            value = BEDROCK_FORMATS.get(media.mime, value)
        elif isinstance(value, dict):
            value = relabelled(value, media)
        elif isinstance(value, str) and value.startswith("data:"):
            value = media.data_url
        made[name] = value
    return made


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
    return f"{media.name}:\n{text}" if text.strip() and media.name else text.strip() and text


_TEXT_SUBTYPES = ("json", "xml", "yaml", "x-yaml", "csv")
IMAGE_TYPES = frozenset({"image/jpeg", "image/png", "image/gif", "image/webp"})


def _kind(kind: str, mime: str) -> str:
    top = mime.partition("/")[0]
    return top if kind == "file" and top in ("image", "audio", "video") else kind


def _input_image(part: Part) -> Media | None:  # openai-responses
    return _made("image", "image/*", part.get("image_url"), file_id=part.get("file_id"))


def _input_audio(part: Part) -> Media | None:  # openai
    value = part.get("input_audio")
    if not isinstance(value, dict):
        return _made("audio", "audio/*", part.get("audio_url"), file_id=part.get("file_id"))
    format = value.get("format")
    mime = "audio/mpeg" if format == "mp3" else f"audio/{format or 'wav'}"
    return _made("audio", mime, value.get("data"))


def _by_url(part: Part) -> Media | None:  # openai as Mistral, OpenRouter and vLLM have it
    kind = part["type"].removesuffix("_url")
    value = part.get(part["type"])
    where = value.get("url") if isinstance(value, dict) else value
    if kind == "document":
        return _made("file", "", where, part.get("document_name"))
    return _made(kind, f"{kind}/*", where)


def _input_file(part: Part) -> Media | None:  # openai-responses, and `file` of openai
    where = part.get("file_data") or part.get("file_url")
    name = part.get("filename")
    return _made("file", _mime_of_name(name), where, name, part.get("file_id"))


def _mime_of_name(name: Any) -> str:
    return "application/pdf" if isinstance(name, str) and name.lower().endswith(".pdf") else ""


def _file(part: Part) -> Media | None:  # openai nests it, ai-sdk and langchain do not
    if isinstance(part.get("file"), dict):
        return _input_file(part["file"])
    mime = part.get("mediaType") or part.get("mime_type")
    return _made("file", mime, _where(part), part.get("filename"), part.get("file_id"))


def _image(part: Part) -> Media | None:  # anthropic, ai-sdk-model, langchain
    if isinstance(part.get("source"), dict):
        return _source(part, "image")
    mime = part.get("mediaType") or part.get("mime_type") or "image/*"
    return _made("image", mime, part.get("image") or _where(part), None, part.get("file_id"))


def _where(part: Part) -> Any:
    """`data` of ai 7 and of uploads is an object: {"type": "url" or "data" or "reference", …}."""
    data = part.get("data")
    if isinstance(data, dict):
        data = data.get("data") or data.get("url")
    url = part.get("url")
    if isinstance(url, str) and url:
        return url if ":" in url else None  # A relative URL means something to the app only.
    return data or part.get("base64")


def _document(part: Part) -> Media | None:  # anthropic
    return _source(part, "file")


def _source(part: Part, kind: str) -> Media | None:
    source = part.get("source")
    if not isinstance(source, dict) or source.get("type") not in ("base64", "url", "file"):
        return None
    mime = source.get("media_type") or ("application/pdf" if kind == "file" else "image/*")
    where = source.get("data") or source.get("url")
    return _made(kind, mime, where, part.get("title"), source.get("file_id"))


def _plain(part: Part) -> Media | None:  # langchain, and `audio` of an openai answer
    kind = part["type"]
    mime = part.get("mime_type") or part.get("mediaType") or f"{kind}/*"
    return _made(kind, mime, _where(part), None, part.get("file_id"))


_READERS = {
    "audio": _plain,
    "computer_screenshot": _input_image,
    "document": _document,
    "file": _file,
    "image": _image,
    **dict.fromkeys(("audio_url", "document_url", "image_url", "video_url"), _by_url),
    "input_audio": _input_audio,
    "input_file": _input_file,
    "input_image": _input_image,
    "video": _plain,
}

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
