"""Parses and writes the messages of Amazon Bedrock's Converse API.

A content block has no `type`; the name of its single field gives its kind. Each block is converted
into the equivalent part that the other formats use, with Bedrock-only fields under the part's
`bedrock` key. A block without an equivalent is stored unchanged. Bytes are stored as base64, as in
Bedrock's JSON.

Source: botocore 1.45.8 (`data/bedrock-runtime`, `ContentBlock`).
"""

import re
from base64 import b64decode
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from context_windows.formats.dialects.anthropic import input_object
from context_windows.formats.omissions import Omissions
from context_windows.formats.rules.request_rules import Rules
from context_windows.formats.turns import (
    ASSISTANT,
    CACHE_BREAKPOINTS_MAX,
    RECEIVED_TEXT,
    SYSTEM,
    USER,
    BreakpointBlock,
    CrossesBoundary,
    GroupedTurns,
    Turn,
    has_foreign_media,
    left_out,
    request_fields,
)
from context_windows.messages.media import BEDROCK_FORMATS, Media
from context_windows.messages.outputs import MEDIA_TEXT, contents
from context_windows.messages.parts import CALL, REASONING, TEXT, Piece
from context_windows.messages.shapes import (
    FormatError,
    Message,
    ParsedMessage,
    Part,
    compact,
    decoded_object,
    object_or_empty,
    objects,
    require_text,
    source_format,
    string_or_empty,
)

NAME_CHARACTERS_MAX = 180
"""The length to which a document's name is truncated. Bedrock allows 200 characters; the rest is
reserved for the number that is appended to a duplicate name."""
DOCUMENT_TEXT = "[document]"
"""The text added to a message that has a document but no text, which Bedrock would reject."""

_FILES = ("image", "document", "video", "audio")
_MIMES = {
    (mime.partition("/")[0] if mime.startswith(_FILES) else "document", format): mime
    for mime, format in reversed(BEDROCK_FORMATS.items())
}
"""MIME types, keyed by the kind of block and its `format`, such as `("image", "png")`."""

_FULL_FEATURE_PROVIDERS = ("anthropic", "amazon")
"""The providers whose models accept cache points, and a `status` and images in tool results."""


def parse_message(message: dict[str, Any]) -> ParsedMessage:
    """Convert a Converse `Message` into a role and the parts that are stored. Raises `FormatError`
    if the message is invalid."""
    role, content = require_text(message.get("role"), "role"), message.get("content")
    if isinstance(content, str):
        return role, [{"type": "text", "text": content}]
    blocks = enumerate(objects(content, "content"))
    return role, [_part(block, role, f"content[{at}]") for at, block in blocks]


def _part(block: Part, role: str, field: str) -> Part:
    if not block or "type" in block:
        raise FormatError(f'{field} must be a block of Bedrock, such as {{"text": "Hi"}}.', field)
    kind, value = next(iter(block.items()))
    part = None
    if len(block) == 1 and kind == "text" and isinstance(value, str):
        part = {"type": "text", "text": value}
    elif len(block) == 1 and isinstance(value, dict):
        part = _canonical(kind, value, role, f"{field}.{kind}")
    return part or {"type": "bedrock", **block}


def _canonical(kind: str, value: Part, role: str, field: str) -> Part | None:
    """Convert the content block `{kind: value}` into a part. Returns None if the block has no
    equivalent in other formats, such as the call of a tool that Bedrock ran itself."""
    if kind == "toolUse" and value.get("type") != "server_tool_use":
        call_id = require_text(value.get("toolUseId"), f"{field}.toolUseId")
        name = require_text(value.get("name"), f"{field}.name")
        part = {"type": "tool_call", "tool_call_id": call_id, "name": name}
        return _with_rest(
            {**part, "input": value.get("input")}, value, "toolUseId", "name", "input"
        )
    if kind == "toolResult" and role != ASSISTANT:
        return _result_part(value, field)
    if kind == "reasoningContent":
        return _reasoning_part(value)
    if kind in _FILES:
        return _file_part(kind, value)
    if kind == "searchResult" and (texts := _texts(value.get("content"))):
        content = [{"type": "text", "text": text} for text in texts]
        return {**value, "type": "search_result", "content": content}
    if kind == "citationsContent":
        return _cited_part(value)
    if kind == "guardContent":
        return _guarded_part(value)
    return None


def _cited_part(value: Part) -> Part | None:
    """Convert a `citationsContent` block into a text part. Returns None unless it is all text."""
    texts = _texts(value.get("content"))
    if not texts:
        return None
    if len(texts) == 1:  # Several texts stay in the block too, to record where they were split.
        value = {name: each for name, each in value.items() if name != "content"}
    return {"type": "text", "text": "".join(texts), "bedrock": {"citationsContent": value}}


def _guarded_part(value: Part) -> Part | None:
    """Convert a `guardContent` block into a text or file part. Returns None if it is neither."""
    guarded = dict(object_or_empty(value.get("text")))
    if isinstance(text := guarded.pop("text", None), str):
        return {"type": "text", "text": text, "bedrock": {"guardContent": guarded}}
    file = _file_part("image", object_or_empty(value.get("image")))
    return {**file, "bedrock": {"guardContent": {}}} if file else None


def _with_rest(part: Part, value: Part, *known: str) -> Part:
    rest = {name: each for name, each in value.items() if name not in known}
    return {**part, "bedrock": rest} if rest else part


def _texts(blocks: Any) -> list[str]:
    """Return the text of each block if `blocks` is a list of plain text blocks, or else []."""
    if not isinstance(blocks, list):
        return []
    texts = [block.get("text") for block in blocks if isinstance(block, dict) and len(block) == 1]
    found = [text for text in texts if isinstance(text, str)]
    return found if len(found) == len(blocks) else []


def _result_part(value: Part, field: str) -> Part:
    """Convert a `toolResult` block into a part. Its output is a string for a single text block, an
    object for a single JSON block, and otherwise a list of parts."""
    call_id = require_text(value.get("toolUseId"), f"{field}.toolUseId")
    blocks = objects(value.get("content"), f"{field}.content")
    output: Any
    if len(texts := _texts(blocks)) == 1:
        output = texts[0]
    elif len(blocks) == 1 and len(blocks[0]) == 1 and isinstance(blocks[0].get("json"), dict):
        output = blocks[0]["json"]
    else:
        output = [
            {"type": "text", "text": compact(block), "bedrock": {"json": True}}
            if block.keys() == {"json"}
            else _part(block, ASSISTANT, f"{field}.content[{position}]")
            for position, block in enumerate(blocks)
        ]
    part = {"type": "tool_result", "tool_call_id": call_id, "output": output}
    if value.get("status") in ("success", "error"):
        part["is_error"] = value["status"] == "error"
    return _with_rest(part, value, "toolUseId", "content", "status")


def _reasoning_part(value: Part) -> Part | None:
    if isinstance(data := value.get("redactedContent"), str):
        return {"type": "redacted_thinking", "data": data}
    found = object_or_empty(value.get("reasoningText"))
    if not isinstance(found.get("text"), str):
        return None
    return {**found, "type": "reasoning"}


def _file_part(kind: str, value: Part) -> Part | None:
    source = object_or_empty(value.get("source"))
    name = string_or_empty(value.get("name"))
    texts = [source["text"]] if isinstance(source.get("text"), str) else []
    if kind == "document" and (texts or (texts := _texts(source.get("content")))):
        text: Part = {"type": "text", "media_type": "text/plain", "data": texts[0]}
        if "content" in source:
            text = {"type": "content", "content": [{"type": "text", "text": one} for one in texts]}
        part = {"type": "document", "source": text, "title": name}
        return _with_rest(part, value, "source", "name")
    format = string_or_empty(value.get("format"))
    mime = _MIMES.get((kind, format), "" if kind == "document" else f"{kind}/*")
    part = {"type": "file", "mediaType": mime, **({"filename": name} if name else {})}
    known = ("name", "format") if (kind, format) in _MIMES else ("name",)
    if isinstance(data := source.get("bytes"), str):
        return _with_rest({**part, "data": data}, value, "source", *known)
    if isinstance(uri := object_or_empty(source.get("s3Location")).get("uri"), str):
        return _with_rest({**part, "url": uri}, value, *known)
    return None


def detect_style(message: dict[str, Any]) -> None:
    """Return None, because there is only one way to write a Converse message."""


def build_message(message: Message, style: str | None) -> dict[str, Any]:
    """Convert stored parts back into a Converse `Message`, as the reverse of `parse_message`."""
    return {"role": message["role"], "content": [_rebuild_block(part) for part in message["parts"]]}


def _rebuild_block(part: Part) -> Part:
    kind, rest = part["type"], object_or_empty(part.get("bedrock"))
    if kind == "text":
        return _rebuild_text(part["text"], rest)
    if kind == "tool_call":
        call = {"toolUseId": part["tool_call_id"], "name": part["name"], "input": part["input"]}
        return {"toolUse": {**call, **rest}}
    if kind == "tool_result":
        result = {"toolUseId": part["tool_call_id"], "content": _rebuild_content(part["output"])}
        if "is_error" in part:
            result["status"] = "error" if part["is_error"] else "success"
        return {"toolResult": {**result, **rest}}
    fields = {name: value for name, value in part.items() if name != "type"}
    if kind == "reasoning":
        return {"reasoningContent": {"reasoningText": fields}}
    if kind == "redacted_thinking":
        return {"reasoningContent": {"redactedContent": part["data"]}}
    if kind == "search_result":
        return {"searchResult": {**fields, "content": _rebuild_content(part["content"])}}
    if kind == "document":
        given = part["source"]
        source = {"text": given.get("data")}
        if "content" in given:
            source = {"content": _rebuild_content(given["content"])}
        return {"document": {"name": part["title"], "source": source, **rest}}
    if kind == "file":
        media = Media("", part["mediaType"], part.get("data", ""), part.get("url", ""))
        return _file_block(media._replace(name=part.get("filename", "")), rest)
    return fields


def _rebuild_text(text: str, rest: Part) -> Part:
    if "guardContent" in rest:
        return {"guardContent": {"text": {**object_or_empty(rest["guardContent"]), "text": text}}}
    if "citationsContent" in rest:
        cited = object_or_empty(rest["citationsContent"])
        is_unchanged = "".join(_texts(cited.get("content"))) == text
        return {
            "citationsContent": cited if is_unchanged else {**cited, "content": [{"text": text}]}
        }
    json_block = decoded_object(text) if "json" in rest else None
    return json_block or {"text": text}


def _rebuild_content(output: Any) -> list[Part]:
    if isinstance(output, list):
        return [_rebuild_block(part) for part in output]
    return [{"text": output} if isinstance(output, str) else {"json": output}]


def _file_block(media: Media, rest: Part) -> Part:
    family = media.mime.partition("/")[0]
    file: Part = {"format": BEDROCK_FORMATS[media.mime]} if media.mime in BEDROCK_FORMATS else {}
    file["source"] = {"s3Location": {"uri": media.url}} if media.url else {"bytes": media.data}
    if "guardContent" in rest:
        return {"guardContent": {"image": file}}
    if family in _FILES:
        return {family: {**file, **rest}}
    return {"document": {**file, "name": media.name, **rest}}


def build_body(grouped: GroupedTurns, rules: Rules, omitted: Omissions) -> dict[str, Any]:
    """Write the turns as `{"system": […], "messages": […]}`, for `converse` and
    `converse_stream`."""
    writer = _Writer(grouped, rules, omitted)
    for turn in grouped.turns:
        writer.write(turn)
    writer.move_boundary()
    return {"system": writer.system, "messages": writer.messages}


class _Writer:
    """Builds a Converse request turn by turn. Consecutive turns with the same role are merged,
    because Bedrock requires user and assistant messages to alternate."""

    def __init__(self, grouped: GroupedTurns, rules: Rules, omitted: Omissions) -> None:
        self.system: list[Part] = []
        self.messages: list[dict[str, Any]] = []
        self._rules = rules
        self._omitted = omitted
        self._has_all_features = (
            not rules.model.name or rules.model.provider in _FULL_FEATURE_PROVIDERS
        )
        # A model is unknown if, for example, its name is the ARN of an inference profile.
        self._is_unknown = rules.model.media is None
        self._last: list[Piece] = []
        """The most recently written content, as a list of one item; empty at the start. It is used
        to report when the next content is merged into the same message."""
        # `Boundary.names` counts the names in earlier, finalized messages.
        self._names: Counter[str] = Counter()
        """How often this writer has used each document name. Bedrock requires unique names, so a
        repeated name gets a number."""
        self._boundary = grouped.boundary
        self._breakpoint_blocks = grouped.breakpoint_blocks

    def move_boundary(self) -> None:
        self._boundary.names = self._boundary.names.plus(self._names.elements())
        if self.messages:
            self._boundary.role = self.messages[-1]["role"]

    def write(self, turn: Turn) -> None:
        speaker = turn.speaker
        if turn.pieces and request_fields(turn.pieces[0].original or {}, "role", "content"):
            self._omitted.add_lost_fields(turn.message, [], "bedrock")
        blocks = self._blocks(turn.pieces, speaker)
        if speaker == USER and all("cachePoint" in block for block, _ in blocks):
            blocks.insert(0, ({"text": left_out(turn.pieces)}, turn.pieces[0]))
        self._add_blocks(speaker, blocks)
        files_after: list[Piece] = []
        if turn.results:
            results = [self._result(result, files_after) for result in turn.results]
            self.messages.append({"role": USER, "content": results})
            self._omitted.add_joined(turn.results)
            self._last = turn.results[-1:]
        if files_after and all(call.results for call in turn.calls):
            self._add_blocks(
                USER, [({"text": MEDIA_TEXT}, files_after[0]), *self._blocks(files_after, USER)]
            )

    def _blocks(self, pieces: Sequence[Piece], speaker: str) -> list[tuple[Part, Piece]]:
        blocks: list[tuple[Part, Piece]] = []
        for piece in pieces:
            block = self._block(piece, speaker)
            if not isinstance(block, str):
                blocks.append((block, piece))
            elif "cachePoint" in piece.part:
                self._omitted.add(piece, "cache_mark_changed", block)
            else:
                self._omitted.add_dropped(piece, block)
        while blocks and blocks[-1][1].kind == REASONING and not self._rules.is_history:
            self._omitted.add(blocks.pop()[1], "reasoning_dropped", "reasoning that led to nothing")
        # Tool calls go last. If other blocks follow them, the API reports missing results.
        if not any(piece.kind == REASONING or _is_from_bedrock(piece) for _, piece in blocks[1:]):
            blocks.sort(key=lambda each: each[1].kind == CALL)
        kinds = {kind for block, _ in blocks for kind in block}
        if "document" in kinds and "text" not in kinds:
            blocks.insert(0, ({"text": DOCUMENT_TEXT}, blocks[0][1]))
            self._omitted.add_message(
                blocks[0][1].message, "placeholder_added", "a text added: a document needs one"
            )
        return blocks

    def _add_blocks(self, speaker: str, blocks: list[tuple[Part, Piece]]) -> None:
        content_blocks = [block for block, _ in blocks if "cachePoint" not in block]
        count = len(self.messages)
        content = self._open_content(speaker, bool(content_blocks))
        if blocks and content is not self.system:
            pieces = [piece for _, piece in blocks]
            self._omitted.add_joined([*(self._last if content else ()), *pieces])
            self._last = pieces[-1:]
        if len(self.messages) > count + 1:
            self._omitted.add_message(
                blocks[0][1].message,
                "placeholder_added",
                "an answer to the results added before it",
            )
        for block, piece in blocks:
            if "cachePoint" not in block:
                content.append(block)
            elif not content or "cachePoint" in content[-1]:
                self._omitted.add(piece, "cache_mark_changed", "a cache point behind nothing")
            else:
                self._add_cache_point(content, block, piece)

    def _open_content(self, speaker: str, has_content: bool) -> list[Part]:
        """Return the content list to which the speaker's next blocks are appended, starting a new
        message if necessary. `has_content` is false if the blocks are only cache points."""
        if speaker == SYSTEM and not self._rules.is_history:
            return self.system
        if not self.messages and speaker == self._boundary.role:
            raise CrossesBoundary
        last = self.messages[-1] if self.messages and not self._rules.is_history else None
        content: list[Part] = []
        if last and last["role"] == speaker:
            earlier: list[Part] = last["content"]
            if not (has_content and self._rules.results_alone and "toolResult" in earlier[0]):
                return earlier
            self.messages.append({"role": ASSISTANT, "content": [{"text": RECEIVED_TEXT}]})
        if has_content:
            self.messages.append({"role": speaker, "content": content})
        return content

    def _add_cache_point(self, content: list[Part], block: Part, piece: Piece) -> None:
        before = piece.message["parts"][piece.position - 1]
        if "document" in content[-1] and before["type"] == "text" and before["text"].isspace():
            # Few document types allow a cache point directly after them, so keep the blank text.
            content.append({"text": before["text"]})
        content.append(block)
        self._breakpoint_blocks.append(
            BreakpointBlock(
                1, content is self.system, partial(self._remove_breakpoints, content, block, piece)
            )
        )

    def _remove_breakpoints(self, content: list[Part], point: Part, piece: Piece) -> None:
        content[:] = [each for each in content if each is not point]
        self._omitted.add(
            piece, "cache_mark_changed", f"Bedrock takes {CACHE_BREAKPOINTS_MAX} cache points"
        )

    def _block(self, piece: Piece, speaker: str) -> Part | str:
        """Write the content block for a piece. Returns the reason as a string if it cannot be
        sent."""
        part = piece.part
        rest = object_or_empty(part.get("bedrock")) if _is_from_bedrock(piece) else {}
        if piece.kind == TEXT:
            return _rebuild_text(piece.text, rest)
        if piece.kind == CALL:
            call = {"toolUseId": piece.call_id, "name": piece.name}
            return {"toolUse": {**call, "input": input_object(piece.value), **rest}}
        if piece.kind == REASONING:
            return self._reasoning(piece) if speaker == ASSISTANT else {"text": piece.text}
        if "cachePoint" in part and not (self._has_all_features or self._is_unknown):
            return "the model takes no cache point"
        if part["type"] == "bedrock":
            return _rebuild_block(part)
        if speaker == USER and (block := _attachment_block(piece, rest)) is not None:
            return self._with_valid_name(block, piece)
        return f"Bedrock's messages cannot hold {part['type']} of this kind"

    def _with_valid_name(self, block: Part, piece: Piece) -> Part:
        """Return a document block with a name that Bedrock accepts and that is unique in the
        request. Other blocks are returned unchanged."""
        given = object_or_empty(block.get("document")).get("name")
        if not isinstance(given, str) or self._rules.is_history:
            return block
        words = re.sub(r"[^A-Za-z0-9()\[\]-]+", " ", given)[:NAME_CHARACTERS_MAX].strip()
        name = base = words or "document"
        earlier = self._boundary.names
        while name in self._names or earlier.count(name):
            self._names[base] += 1
            name = f"{base} ({self._names[base] + earlier.count(base)})"
        self._names[name] += 1
        if name != given and _is_from_bedrock(piece):
            self._omitted.add(piece, "renamed", "a document's name that Bedrock refuses is changed")
        return {"document": {**block["document"], "name": name}}

    def _reasoning(self, piece: Piece) -> Part | str:
        """Write reasoning as a `reasoningContent` block. If this model would not accept the
        reasoning, return the reason as a string instead."""
        # A Converse response does not name its model, so the signature, or the lack of one, has to
        # show which models can read the reasoning.
        signature, model = piece.signature, self._rules.model
        if signature is None:
            is_accepted = (
                _is_from_bedrock(piece) and not piece.is_refused and self._rules.unsigned_reasoning
            )
            if self._rules.is_history or is_accepted:
                return {"reasoningContent": {"reasoningText": {"text": piece.text}}}
            return "reasoning without a signature for this model"
        is_from_this_model = _is_from_bedrock(piece) and "model" in piece.message["metadata"]
        may_be_claude = not model.name or (_is_from_bedrock(piece) and self._is_unknown)
        is_claude = may_be_claude or model.provider == "anthropic"
        if signature.provider != "anthropic" or not (is_claude or is_from_this_model):
            return "reasoning with the signature of another model"
        if signature.is_redacted:
            return {"reasoningContent": {"redactedContent": signature.value}}
        signed = {"text": piece.text, "signature": signature.value}
        return {"reasoningContent": {"reasoningText": signed}}

    def _result(self, result: Piece, files_after: list[Piece]) -> Part:
        """Write a `toolResult` block. Media that the model may not accept inside a tool result is
        appended to `files_after` instead."""
        part, is_native = result.part, _is_from_bedrock(result) and "tool_call_id" in result.part
        block: Part = {"toolUseId": result.call_id, "content": self._content(result, files_after)}
        if is_native:
            block |= object_or_empty(part.get("bedrock"))
        if (is_native and "is_error" in part) or (result.is_error and self._has_all_features):
            block["status"] = "error" if result.is_error else "success"
        return {"toolResult": block}

    def _content(self, result: Piece, files_after: list[Piece]) -> list[Part]:
        value = result.value
        is_foreign = has_foreign_media(result, lambda item: item.get("type") != "text")
        if _is_from_bedrock(result) and is_foreign:
            self._omitted.add(result, "converted", "media of a result sent in blocks of its own")
        elif _is_from_bedrock(result) and isinstance(value, list):
            blocks = [self._with_valid_name(block, result) for block in _rebuild_content(value)]
            if not_blank := [block for block in blocks if str(block.get("text", "-")).strip()]:
                return not_blank
        found = contents(result)
        if isinstance(found, str):
            is_object = isinstance(value, dict) and _is_from_bedrock(result)
            return [{"json": value} if is_object else {"text": found}]
        return self._content_with_media(found, files_after)

    def _content_with_media(self, pieces: list[Piece], files_after: list[Piece]) -> list[Part]:
        """Write the blocks for a tool result's text, and for its images if the model accepts them
        there. All other media is appended to `files_after`."""
        inside: list[Piece] = []
        for piece in pieces:
            is_image = piece.media is not None and piece.media.kind == "image"
            if piece.kind == TEXT or (is_image and self._has_all_features):
                inside.append(piece)
            else:
                files_after.append(piece)
        return [block for block, _ in self._blocks(inside, USER)] or [{"text": MEDIA_TEXT}]


def _attachment_block(piece: Piece, rest: Part) -> Part | None:
    """Write the block for a file, a document or a search result, or return None if Bedrock does not
    accept it. `rest` contains the block's Bedrock-only fields."""
    part, media, is_from_bedrock = piece.part, piece.media, _is_from_bedrock(piece)
    if media and (is_from_bedrock or _is_supported(media)):
        has_unknown_format = is_from_bedrock and "format" in rest
        return _rebuild_block(part) if has_unknown_format else _file_block(media, rest)
    if is_from_bedrock and part["type"] in ("document", "search_result"):
        return _rebuild_block(part)
    return None


def _is_supported(media: Media) -> bool:
    return media.mime in BEDROCK_FORMATS and bool(media.data or media.url.startswith("s3://"))


def _is_from_bedrock(piece: Piece) -> bool:
    return source_format(piece.message) == "bedrock"


def with_bytes(value: Any, name: str = "") -> Any:
    """Return a copy of a Bedrock request, or of a value in it, with base64 strings decoded into the
    `bytes` that boto3 expects. `name` is the name of the field that contains `value`."""
    if name in ("input", "json", "metadata"):  # These fields contain the application's data.
        return value
    if isinstance(value, dict):
        return {field: with_bytes(each, field) for field, each in value.items()}
    if isinstance(value, list):
        return [with_bytes(each) for each in value]
    if name in ("bytes", "redactedContent") and isinstance(value, str):
        with suppress(ValueError):
            # Either alphabet may come. Python 3.15 deprecates "+" and "/" beside `altchars`.
            return b64decode(value.replace("-", "+").replace("_", "/") + "==")
    return value
