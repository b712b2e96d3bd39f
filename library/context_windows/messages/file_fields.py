"""Finds the fields of a message that hold files, and the media types of those files.

    for holder, name in file_fields(message):
        holder[name]    # the string that stands for one file

In a stored message, a placeholder (a *stub*, see `file_stubs`) replaces a large file's base64.
A field may hold a stub, alone or in a data URL, or a reference to a file that is already stored.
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
"""Fields that hold the URL of a file for the provider to download. They cannot hold inline data."""
_SIGNATURES = SIGNATURE_FIELDS | {"encrypted_content"}
_HOLDERS = frozenset(
    {"image_url", "audio_url", "video_url", "input_audio", "audio", "file", "source"}
)
_TYPES = ("image", "data")
"""Prefixes of `type` values, besides `MEDIA_TYPES`, that mark an object as holding a file."""
_OF_THE_APP = INPUT_FIELDS | {"metadata"}
_OUTPUTS = frozenset({"output", "response", "result", "json"})


FileField = tuple[dict[str, Any], str]
"""The location of a file in a message: a JSON object, and the name of one of its string fields."""


def file_fields(value: Any, name: str = "", is_output: bool = False) -> Iterator[FileField]:
    """Yield each string field that is meant to hold a file or a signature, in a message of any
    format.

    For the recursion, `name` is the name of the field that contains `value`, and `is_output` is
    true inside a tool's output.
    """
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
    """Return each distinct file in a stored message's JSON, as its parsed placeholder and its media
    type.

    `key` is the message's `file_key`, the secret that marks its genuine placeholders. The declared
    media type is used unless the file's content shows a different one.
    """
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
    """The media type of a stored file, without parameters. The `stated` type is used unless the
    file's first bytes show a different one."""
    stated = stated.partition(";")[0] if _MEDIA_TYPE.fullmatch(stated.partition(";")[0]) else ""
    return detect_mime(stub.spelled(Spelling()), stated) or UNKNOWN_TYPE
