"""Lets clients refer to an attached file by a path, `/v1/contexts/{id}/files/{sha256}`, instead of
transferring its content.

A stored message has a placeholder (a *stub*) for each file. This module converts between those
placeholders and paths. Paths are recognised only in fields meant for files, never in ordinary text.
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
    """Prepare stored messages' JSON for a client, by removing the secret `file_key` fields whose
    values are in `keys`.

    The JSON has a placeholder for each attached file. To turn placeholders into download paths,
    pass the context's id as `references_to`. If the result still has placeholders, the caller must
    fill in the files' content.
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
    """Find the references to stored files in `messages`, as `(field, the file's SHA-256)` pairs.

    To avoid uploading a file again, a client can put its download path where the base64 data would
    go. Raises `FormatError` if such a path is used as a URL instead, because the model provider
    could not fetch it.
    """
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
    """Set a message's file field to `stub`, the placeholder that stands for a separately stored
    file. If the field expects a URL, the placeholder is wrapped in a data URL."""
    holder, name = field
    holder[name] = f"data:{media_type};base64,{stub.text}" if name in URL_FIELDS else stub.text
