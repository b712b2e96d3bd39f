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
from context_node.messages.parts import (
    CALL_AND_RESULT,
    COSTLY_SEQ,
    OTHER,
    OUTPUT_FIELDS,
    PLACEHOLDER_TEXT,
    RESULT,
    part_kind,
)

NAME_CHARS_MAX = 80

_FILE_NOTE = "[old file cleared]"
_KINDS = {
    **dict.fromkeys(("image", "image_url", "input_image", "image-data", "image-url"), "image"),
    **dict.fromkeys(("computer_screenshot", "image_generation_call"), "image"),
    **dict.fromkeys(("audio", "audio_url", "input_audio"), "audio"),
    **dict.fromkeys(("video", "video_url"), "video"),
    **dict.fromkeys(("file", "file-data", "file-url", "input_file", "media"), "file"),
    **dict.fromkeys(("document", "document_url"), "file"),
}
_MIME_FIELDS = ("mediaType", "media_type", "mimeType", "mime_type")
_DATA_FIELDS = ("data", "blob", "base64")
_CONTENT_FIELDS = (*_DATA_FIELDS, *_MIME_FIELDS, "source", "file", "file_data", "file_id")
_HINTS = (";base64,", "iVBORw0KGg", "/9j/", "R0lGOD", "UklGR", "JVBERi0")
_IN_TEXT = re.compile(
    r"(?<![\w+/])(?:data:[^,\s\"]{0,200};base64,[\w+/-]{32,}+"
    rf"|(?={'|'.join(_HINTS[1:])})[\w+/]{{1000,}}+)=*+",
    re.ASCII,
)


def without_media(part: Mapping[str, Any], seq: int = COSTLY_SEQ) -> Mapping[str, Any]:
    """The part of message `seq` with notes in place of its media; itself if it has none."""
    kind = part_kind(part)
    if kind == OTHER:
        return _note(part) if part["type"] in _KINDS and "transcript" not in part else part
    name = next((field for field in OUTPUT_FIELDS if field in part), None)
    if kind not in (RESULT, CALL_AND_RESULT) or name is None:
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
    """Ordinary JSON has such types too, as in a list of files."""
    if type(kind := value.get("type")) is str and kind in _KINDS:
        return _KINDS[kind] != "file" or any(name in value for name in _CONTENT_FIELDS)
    has_data = any(type(value.get(name)) is str for name in _DATA_FIELDS)
    return has_data and _mime(value).startswith(("image/", "audio/", "video/", "application/pdf"))


def _mime(file: Mapping[str, Any]) -> str:
    return next((file[name] for name in _MIME_FIELDS if type(file.get(name)) is str), "")


def _note(file: Mapping[str, Any]) -> dict[str, Any]:
    family = _mime(file).partition("/")[0]
    kind = family if family in ("image", "audio", "video") else _KINDS.get(str(file.get("type")))
    named = file["file"] if type(file.get("file")) is dict else file
    name = named.get("filename") or named.get("title")
    suffix = f": {name[:NAME_CHARS_MAX]}" if name and type(name) is str else ""
    return {"type": "text", "text": f"[old {kind or 'file'} cleared{suffix}]"}


def _joined(output: Any) -> str | None:
    """Blocks of text as one text, which every format takes as a result. None for all else."""
    blocks = output if type(output) is list else [output]
    if all(type(each) is dict and each.get("type") == "text" for each in blocks):
        texts = [each.get("text") for each in blocks]
        return "\n".join(texts) if all(type(text) is str for text in texts) else None
    return None
