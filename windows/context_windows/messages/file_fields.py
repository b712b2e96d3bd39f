"""Where the files of a message stand: in which members, and as which type.

for holder, name in file_members(message):
    holder[name]    # a stub, a data URL with a stub, or a reference
"""

import re
from collections.abc import Iterator
from typing import Any

import msgspec

from context_windows.messages.binary import INPUT_FIELDS, SIGNATURE_FIELDS
from context_windows.messages.file_stubs import (
    Spelling,
    Stub,
    data_url_header,
    find_stubs,
    parse_stub,
)
from context_windows.messages.media import (
    MEDIA_TYPES,
    MIME_FIELDS,
    UNKNOWN_TYPE,
    detect_mime,
    stated_mime,
)

_MEDIA_TYPE = re.compile(r"[\w.+-]{1,64}/[\w.+-]{1,128}", re.ASCII)

URL_FIELDS = frozenset(
    {"url", "uri", "image_url", "audio_url", "video_url", "document_url", "file_data"}
)
_DATA = frozenset({"data", "base64", "bytes", "blob", "image", "input_audio", "result"})
LINK_FIELDS = frozenset({"file_url", "fileUri", "file_uri"})
"""Members for an address that the provider loads. They take no content."""
_SIGNATURES = SIGNATURE_FIELDS | {"encrypted_content"}
_HOLDERS = frozenset(
    {"image_url", "audio_url", "video_url", "input_audio", "audio", "file", "source"}
)
_TYPES = ("image", "data")
"""Beginnings of further types of objects that have a file."""
_OF_THE_APP = INPUT_FIELDS | {"metadata"}
_OUTPUTS = frozenset({"output", "response", "result", "json"})


FileField = tuple[dict[str, Any], str]
"""An object, and the name of one of its strings."""


def file_fields(value: Any, name: str = "", is_output: bool = False) -> Iterator[FileField]:
    """The strings that are meant for a file or a signature, in messages of any format. `name` is
    that of the member that has the value."""
    if isinstance(value, list):
        for each in value:
            yield from file_fields(each, name, is_output)
    elif isinstance(value, dict) and not str(value.get("type")).startswith("data-"):
        for field, each in value.items():
            if not isinstance(each, str):
                if field not in _OF_THE_APP:
                    yield from file_fields(each, field, is_output or field in _OUTPUTS)
            elif field in _SIGNATURES:
                if not is_output:
                    yield value, field
            elif (field in URL_FIELDS or field in _DATA or field in LINK_FIELDS) and _is_file(
                value, name
            ):
                yield value, field


def _is_file(holder: dict[str, Any], name: str) -> bool:
    kind = holder.get("type")
    if kind == "text":
        return False
    if isinstance(kind, str) and (kind in MEDIA_TYPES or kind.startswith(_TYPES)):
        return True
    return name in _HOLDERS or any(field in holder for field in MIME_FIELDS)


def stub_in(value: str) -> Stub | None:
    return parse_stub(value.partition(";base64,")[2] if value.startswith("data:") else value)


def typed_files(json: bytes, key: str) -> list[tuple[Stub, str]]:
    """The files of a message, each once, with its media type: the stated one, unless the content
    shows another."""
    stated_types = {
        stub.digest: stated_mime(holder)
        for holder, name in file_fields(msgspec.json.decode(json))
        if name not in _SIGNATURES and (stub := stub_in(holder[name]))
    }
    files: dict[bytes, tuple[Stub, str]] = {}
    for start, stub in find_stubs(json, {key}):
        header = data_url_header(json, start)
        stated = header[1].decode(errors="replace") if header else stated_types.get(stub.digest, "")
        files.setdefault(stub.digest, (stub, media_type(stub, stated)))
    return list(files.values())


def media_type(stub: Stub, stated: str = "") -> str:
    """The type of a file, without parameters."""
    stated = stated.partition(";")[0] if _MEDIA_TYPE.fullmatch(stated.partition(";")[0]) else ""
    return detect_mime(stub.spelled(Spelling()), stated) or UNKNOWN_TYPE
