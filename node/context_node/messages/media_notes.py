"""Replaces the images, files, sound and video of a part by a short note. Revision 1.

    without_media({"type": "image_url", "image_url": {"url": "data:image/png;base64,iVBO…"}})
    # {"type": "text", "text": "[old image cleared]"}

The leader counts the result (`Mark.bare_tokens`), so it need not find all that a model gets as
media.
"""

import re
from collections.abc import Mapping
from typing import Any

from context_node.messages.file_stubs import with_notes
from context_node.messages.media import (
    BINARY_TYPES,
    DATA_FIELDS,
    GENERATED_IMAGE,
    IMAGE_STARTS,
    PDF_START,
    is_media_block,
    media_kind,
    stated_mime,
)
from context_node.messages.outputs import may_hold_media
from context_node.messages.parts import (
    CALL_AND_RESULT,
    COSTLY_SEQ,
    MEDIA,
    PLACEHOLDER_TEXT,
    RESULT,
    output_field,
    part_kind,
)

NAME_CHARS_MAX = 80

_FILE_NOTE = "[old file cleared]"
_HINTS = (";base64,", *IMAGE_STARTS, PDF_START)
_IN_TEXT = re.compile(
    r"(?<![\w+/])(?:data:[^,\s\"]{0,200};base64,[\w+/-]{32,}+"
    rf"|(?={'|'.join(_HINTS[1:])})[\w+/]{{1000,}}+)=*+",
    re.ASCII,
)


def without_media(part: Mapping[str, Any], seq: int = COSTLY_SEQ) -> Mapping[str, Any]:
    """The part of message `seq` with notes in place of its media; itself if it has none."""
    kind = part_kind(part)
    if kind == MEDIA or part["type"] == GENERATED_IMAGE:
        return part if "transcript" in part else _note(part)
    name = output_field(part)
    if kind not in (RESULT, CALL_AND_RESULT) or name not in part:
        return part
    if type(part[name]) is str and not may_hold_media(part[name]):
        return part
    output = _without(part[name])
    if output == part[name]:
        return part
    if kind == CALL_AND_RESULT or "item" in part:
        # The app's `toModelOutput`, or OpenAI, would take a note for the file.
        output = PLACEHOLDER_TEXT.format(seq)
    elif part["type"] == "tool-result" and type(output) is dict and "value" in output:
        text = _joined(output["value"]) if output.get("type") == "content" else None
        output = output if text is None else {"type": "text", "value": text}
    else:
        output = _joined(output) or output
    return {**part, name: output}


def _without(value: Any) -> Any:
    if type(value) is str:
        if len(value) > 32 and any(hint in value for hint in _HINTS):
            value = _IN_TEXT.sub(_FILE_NOTE, value)
        return with_notes(value, _FILE_NOTE)
    if type(value) is list:
        return [_without(each) for each in value]
    if type(value) is not dict:
        return value
    return _note(value) if _is_file(value) else {name: _without(value[name]) for name in value}


def _is_file(value: Mapping[str, Any]) -> bool:
    if value.get("type") == GENERATED_IMAGE or is_media_block(value):
        return True
    has_data = any(type(value.get(name)) is str for name in DATA_FIELDS)
    return has_data and stated_mime(value).startswith(BINARY_TYPES)


def _note(file: Mapping[str, Any]) -> dict[str, Any]:
    kind = "image" if file.get("type") == GENERATED_IMAGE else media_kind(file)
    named = file["file"] if type(file.get("file")) is dict else file
    name = named.get("filename") or named.get("title")
    suffix = f": {name[:NAME_CHARS_MAX]}" if name and type(name) is str else ""
    return {"type": "text", "text": f"[old {kind} cleared{suffix}]"}


def _joined(output: Any) -> str | None:
    """Blocks of text as one text, which every format takes as a result. None for all else."""
    blocks = output if type(output) is list else [output]
    if all(type(each) is dict and each.get("type") == "text" for each in blocks):
        texts = [each.get("text") for each in blocks]
        return "\n".join(texts) if all(type(text) is str for text in texts) else None
    return None
