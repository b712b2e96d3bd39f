"""Where the files of a message stand: in which members, as which type, and which are text.

    for holder, name in file_members(message):
        holder[name]    # a stub, a data URL with a stub, or a reference

A reference is the path of a file, `/v1/contexts/{id}/files/{sha256}`. Pages give one, and appends
take one, only as the whole value of a member that is meant for a file. So a text is never mistaken
for a reference, and a message that was read with references can be appended without loss.
"""

import re
from collections.abc import Container, Iterator
from typing import Any

import msgspec

from context_windows.messages.binary import INPUT_FIELDS, SIGNATURE_FIELDS
from context_windows.messages.file_stubs import (
    Spelling,
    Stub,
    data_url_header,
    find_stubs,
    inline_bytes,
    parse_stub,
    without_keys,
)
from context_windows.messages.media import (
    MEDIA_TYPES,
    MIME_FIELDS,
    UNKNOWN_TYPE,
    detect_mime,
    stated_mime,
    text_in,
)
from context_windows.messages.outputs import contents
from context_windows.messages.parts import CALL, MEDIA, OTHER, RESULT, Piece, encode_json, to_pieces
from context_windows.messages.shapes import FormatError, Message

_REFERENCE = re.compile(r"/v1/contexts/[^/\s]{1,768}/files/([0-9a-f]{64})")
_MEDIA_TYPE = re.compile(r"[\w.+-]{1,64}/[\w.+-]{1,128}", re.ASCII)

_URLS = frozenset(
    {"url", "uri", "image_url", "audio_url", "video_url", "document_url", "file_data"}
)
_DATA = frozenset({"data", "base64", "bytes", "blob", "image", "input_audio", "result"})
_LINKS = frozenset({"file_url", "fileUri", "file_uri"})
"""Members for an address that the provider loads. They take no content."""
_SIGNATURES = SIGNATURE_FIELDS | {"encrypted_content"}
_HOLDERS = frozenset(
    {"image_url", "audio_url", "video_url", "input_audio", "audio", "file", "source"}
)
_TYPES = ("image", "data")
"""Beginnings of further types of objects that have a file."""
_OF_THE_APP = INPUT_FIELDS | {"metadata"}
_OUTPUTS = frozenset({"output", "response", "result", "json"})


Member = tuple[dict[str, Any], str]
"""An object, and the name of one of its strings."""


def file_members(value: Any, name: str = "", is_output: bool = False) -> Iterator[Member]:
    """The strings that are meant for a file or a signature, in messages of any format. `name` is
    that of the member that has the value."""
    if isinstance(value, list):
        for each in value:
            yield from file_members(each, name, is_output)
    elif isinstance(value, dict) and not str(value.get("type")).startswith("data-"):
        for member, each in value.items():
            if not isinstance(each, str):
                if member not in _OF_THE_APP:
                    yield from file_members(each, member, is_output or member in _OUTPUTS)
            elif member in _SIGNATURES:
                if not is_output:
                    yield value, member
            elif (member in _URLS or member in _DATA or member in _LINKS) and _is_file(value, name):
                yield value, member


def _is_file(holder: dict[str, Any], name: str) -> bool:
    kind = holder.get("type")
    if kind == "text":
        return False
    if isinstance(kind, str) and (kind in MEDIA_TYPES or kind.startswith(_TYPES)):
        return True
    return name in _HOLDERS or any(field in holder for field in MIME_FIELDS)


def _stub_in(value: str) -> Stub | None:
    return parse_stub(value.partition(";base64,")[2] if value.startswith("data:") else value)


def for_clients(json: bytes, keys: Container[str], references_to: str | None = None) -> bytes:
    """JSON with messages, without these keys. With a context's id, references replace the stubs in
    `file_members`. The other stubs stay, for their contents."""
    json = without_keys(json, keys)
    if references_to is None or not inline_bytes(json, keys):
        return json
    messages = msgspec.json.decode(json)
    for holder, name in file_members(messages):
        stub = _stub_in(holder[name])
        if stub is not None and stub.key in keys and not _is_link(holder, name):
            holder[name] = f"/v1/contexts/{references_to}/files/{stub.digest.hex()}"
    return encode_json(messages)


def find_references(messages: Any) -> list[tuple[Member, bytes]]:
    """The references in `file_members`, each with its digest. Raises `FormatError` for one in a
    place that cannot have the content."""
    found = []
    for holder, name in file_members(messages):
        if match := _REFERENCE.fullmatch(holder[name]):
            if _is_link(holder, name):
                raise FormatError(
                    f"A provider cannot load the reference in {name}; put it where this format has"
                    " the base64 of a file."
                )
            found.append(((holder, name), bytes.fromhex(match[1])))
    return found


def _is_link(holder: dict[str, Any], name: str) -> bool:
    return name in _LINKS or holder.get("type") == "url"


def put_stub(member: Member, stub: Stub, media_type: str) -> None:
    """Replace a reference by the stub of its file."""
    holder, name = member
    holder[name] = f"data:{media_type};base64,{stub.text}" if name in _URLS else stub.text


def typed_files(json: bytes, key: str) -> list[tuple[Stub, str]]:
    """The files of a message, each once, with its media type: the stated one, unless the content
    shows another."""
    stated = {
        stub.digest: stated_mime(holder)
        for holder, name in file_members(msgspec.json.decode(json))
        if name not in _SIGNATURES and (stub := _stub_in(holder[name]))
    }
    files: dict[bytes, tuple[Stub, str]] = {}
    for start, stub in find_stubs(json, {key}):
        header = data_url_header(json, start)
        said = header[1].decode(errors="replace") if header else stated.get(stub.digest, "")
        files.setdefault(stub.digest, (stub, media_type(stub, said)))
    return list(files.values())


def media_type(stub: Stub, said: str = "") -> str:
    """The type of a file, without parameters."""
    said = said.partition(";")[0] if _MEDIA_TYPE.fullmatch(said.partition(";")[0]) else ""
    return detect_mime(stub.spelled(Spelling()), said) or UNKNOWN_TYPE


def read_as_text(message: Message) -> tuple[set[bytes], set[bytes]]:
    """The digests of the stubs whose base64 a model would read as text, and those of the files of
    text, whose content it reads."""
    texts: list[Any] = []
    files: list[str] = []
    for piece in to_pieces(message):
        texts += [piece.call_id, piece.name, piece.value if piece.kind == CALL else None]
        for each in _contents(piece):
            texts.append(each.text)
            if each.kind == MEDIA and each.media:
                files.append(text_in(each.media))
            elif each.kind == OTHER and each.part["type"] == "document":
                texts.append(each.part)
    return _digests(texts), _digests(files)


def _contents(piece: Piece) -> list[Piece]:
    if piece.kind != RESULT:
        return [piece]
    if piece.part.get("providerExecuted"):
        return []  # It goes back to its provider as it came.
    found = contents(piece)
    return [msgspec.structs.replace(piece, text=found)] if isinstance(found, str) else found


def _digests(values: list[Any]) -> set[bytes]:
    return {stub.digest for _, stub in find_stubs(encode_json(values))}
