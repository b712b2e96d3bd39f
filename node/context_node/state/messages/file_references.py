"""Converts between the file placeholders (stubs) in stored messages and the references that clients
see.

A reference is a file's path, `/v1/contexts/{id}/files/{sha256}`. It is written and accepted only as
the whole value of a field that is meant for a file. So text is never mistaken for a reference, and
a message that was read with references can be appended without loss.
"""

import re
from collections.abc import Container
from typing import Any

import msgspec

from context_windows.messages.file_fields import (
    LINK_FIELDS,
    URL_FIELDS,
    FileField,
    file_fields,
    stub_in,
)
from context_windows.messages.file_stubs import Stub, inline_bytes, without_keys
from context_windows.messages.parts import encode_json
from context_windows.messages.shapes import FormatError

_REFERENCE = re.compile(r"/v1/contexts/[^/\s]{1,768}/files/([0-9a-f]{64})")


def for_clients(json: bytes, keys: Container[str], references_to: str | None = None) -> bytes:
    """Prepare the JSON of stored messages for a client. Stored messages have placeholders instead
    of files, marked by internal `keys`, and the fields that list these keys are removed.

    If `references_to` is a context id, the placeholders of attachments become download paths in
    that context. The caller fills the remaining placeholders with the files' content.
    """
    json = without_keys(json, keys)
    if references_to is None or not inline_bytes(json, keys):
        return json
    messages = msgspec.json.decode(json)
    for holder, name in file_fields(messages):
        stub = stub_in(holder[name])
        if stub is not None and stub.key in keys and not _is_link(holder, name):
            holder[name] = f"/v1/contexts/{references_to}/files/{stub.digest.hex()}"
    return encode_json(messages)


def find_references(messages: Any) -> list[tuple[FileField, bytes]]:
    """Find the fields that refer to a stored file by its path, each with the file's digest. Raises
    `FormatError` if such a field cannot hold inline content."""
    found = []
    for holder, name in file_fields(messages):
        if match := _REFERENCE.fullmatch(holder[name]):
            if _is_link(holder, name):
                raise FormatError(
                    f"A provider cannot load the reference in {name}; put it where this format has"
                    " the base64 of a file."
                )
            found.append(((holder, name), bytes.fromhex(match[1])))
    return found


def _is_link(holder: dict[str, Any], name: str) -> bool:
    return name in LINK_FIELDS or holder.get("type") == "url"


def put_stub(field: FileField, stub: Stub, media_type: str) -> None:
    """Replace a file's path in a message by the placeholder that is stored for the file."""
    holder, name = field
    holder[name] = f"data:{media_type};base64,{stub.text}" if name in URL_FIELDS else stub.text
