"""Parses and writes the items of OpenAI's Responses API.

Each item is stored as a separate message. Items that call a tool become tool calls, and their
outputs become tool results, whatever the tool is. Items that are neither messages nor calls nor
outputs, such as reasoning, are stored unchanged.

Source: the types of openai 3.72.0 (`types/responses/response_input_item_param.py`).
"""

from itertools import groupby, pairwise
from typing import Any, NamedTuple

from context_windows.formats.dialects.openai import arguments_style, arguments_text, arguments_value
from context_windows.formats.omissions import Omissions
from context_windows.formats.rules.request_rules import Rules
from context_windows.formats.turns import (
    ASSISTANT,
    SYSTEM,
    USER,
    Boundary,
    GroupedTurns,
    Turn,
    has_foreign_media,
    left_out,
    sole_original,
    without_nulls,
)
from context_windows.messages.media import SPEECH_TYPES, read_claims
from context_windows.messages.outputs import contents
from context_windows.messages.parts import (
    CALL,
    MEDIA,
    PROGRAM,
    PROGRAM_OUTPUT,
    REASONING,
    TEXT,
    Piece,
    is_placeholder,
)
from context_windows.messages.shapes import (
    FormatError,
    Message,
    ParsedMessage,
    Part,
    call_id_in,
    object_or_empty,
    objects,
    require_text,
    string_or_empty,
)

REALTIME_ITEM = "realtime.item"
"""The value of `object` in the Realtime API's items, which otherwise look like Responses items."""

# The item's `author` and `recipient` are paths, such as `/root/tests` (`ResponseItem` in
# codex-rs/protocol).
AGENT_MESSAGE = "agent_message"
"""The `type` of the item in which one Codex agent sends a message to another."""
TOOL_SEARCH_CALL = "tool_search_call"
ANSWERED_CALL = "dynamic-tool"
"""The type of the stored part for a `function_call` that has its own `output`."""

_BLOCKS = {"input_text": "text", "output_text": "text", "refusal": "refusal"}
_CALL_IDS = {
    "local_shell_call_output": "id",
    "mcp_approval_request": "id",
    "mcp_approval_response": "approval_request_id",
}
"""The field that contains the tool call's id, for the item types that do not use `call_id`."""
_STRUCTURED_OUTPUTS = ("shell_call_output", "computer_call_output")
_INPUT_MEDIA = ("input_image", "input_file")
_APP_CALLS = ("function_call", "custom_tool_call")
_BOOKKEEPING_FIELDS = frozenset(
    {"type", "id", "call_id", "status", "caller", "created_by", "metadata", "fingerprint"}
)


def parse_message(item: dict[str, Any]) -> ParsedMessage:
    """Convert a Responses item into a role and the parts that are stored. Raises `FormatError` if
    the item is invalid."""
    kind = require_text(item.get("type") or "message", "type")
    if kind == "message":
        return require_text(item.get("role"), "role"), _content_parts(item.get("content"))
    if kind == AGENT_MESSAGE:
        # A message from a parent agent is a task, so it counts as a user message. Any other is a
        # report, which must not displace the task as the latest user message.
        is_task = string_or_empty(item.get("recipient")).startswith(f"{item.get('author')}/")
        return USER if is_task else "tool", _content_parts(item.get("content"))
    if is_unasked_output(item):
        return "tool", _content_parts(item["output"])
    if parsed := _parse_tool_item(item, kind):
        return parsed
    role = item["role"] if item.get("role") in (USER, SYSTEM, "developer") else ASSISTANT
    return role, [{name: item[name] for name in item if name != "metadata"}]


def is_unasked_output(item: dict[str, Any]) -> bool:
    """Whether the item is a tool output without a `call_id`: the app ran the tool although the
    model did not call it."""
    is_output = item.get("type") == "function_call_output" and "call_id" not in item
    return is_output and isinstance(item.get("output"), str | list)


def _parse_tool_item(item: dict[str, Any], kind: str) -> ParsedMessage | None:
    """Return the role and the parts of a tool call or a tool output, or None for any other item."""
    id_field = _CALL_IDS.get(kind, "call_id")
    # Tools that OpenAI runs itself have no call id.
    has_id = bool(item.get(id_field)) or (id_field in item and kind.startswith(_APP_CALLS))
    has_id = has_id and item.get("execution") != "server"
    # xAI reports its own search of X as the call of a custom tool. Only the id tells them apart.
    has_id = has_id and not string_or_empty(item.get("call_id")).startswith("xs_call")
    if kind == PROGRAM and has_id:
        return ASSISTANT, [{**_call(item, kind, id_field), "providerExecuted": True}]
    if kind == PROGRAM_OUTPUT and has_id:
        return "tool", [{**_result(item, kind, id_field), "providerExecuted": True}]
    if kind.endswith(("_output", "_response")) and has_id:
        return "tool", [_result(item, kind, id_field)]
    if kind == "function_call" and has_id and isinstance(item.get("output"), str):
        # The Agents SDK's history of a voice call has the result in the call's own item.
        call = _call(item, kind, id_field)
        named = {
            "toolCallId": call["tool_call_id"],
            "toolName": call["name"],
            "input": call["input"],
        }
        return ASSISTANT, [
            {"type": ANSWERED_CALL, **named, "state": "output-available", "output": item["output"]}
        ]
    if kind == "mcp_approval_request" or (kind.endswith("_call") and has_id):
        return ASSISTANT, [_call(item, kind, id_field)]
    return None


def _content_parts(content: Any) -> list[Part]:
    if isinstance(content, str):
        return [{"type": "text", "text": content}]
    parts = []
    for position, block in enumerate(objects(content, "content")):
        kind = require_text(block.get("type"), f"content[{position}].type")
        field = _BLOCKS.get(kind)
        if field is None:
            parts.append(block)
        elif not isinstance(block.get(field), str):
            raise FormatError(
                f"content[{position}].{field} must be a string.", f"content[{position}].{field}"
            )
        elif field == "refusal":
            parts.append({"type": "text", "text": block["refusal"], "refusal": True})
        else:
            parts.append({**block, "type": "text"})
    return parts


def _call(item: dict[str, Any], kind: str, id_field: str) -> Part:
    part: Part = {"type": "tool_call", "tool_call_id": call_id_in(item, id_field, id_field)}
    if kind == "function_call":
        name = require_text(item.get("name"), "name")
        return {**part, "name": name, "input": arguments_value(item.get("arguments"))}
    if kind == "custom_tool_call":
        name = require_text(item.get("name"), "name")
        return {**part, "name": name, "input": item.get("input"), "custom": True}
    value: Any = {name: item[name] for name in item if name not in _BOOKKEEPING_FIELDS}
    if kind == TOOL_SEARCH_CALL:
        value = item.get("arguments")
    return {**part, "name": kind.removesuffix("_call"), "input": value, "item": kind}


def _result(item: dict[str, Any], kind: str, id_field: str) -> Part:
    call_id = call_id_in(item, id_field, id_field)
    value = item.get("output")
    if "output" not in item:
        value = {name: item[name] for name in item if name not in (*_BOOKKEEPING_FIELDS, id_field)}
    part = {"type": "tool_result", "tool_call_id": call_id, "output": value}
    return part if kind == "function_call_output" else {**part, "item": kind}


def detect_style(item: dict[str, Any]) -> str | None:
    """Describe how an item was written, so that `build_message` can reproduce it.

    Returns None for the usual form, or else one of these words:

    - `output`, `outputs`: a tool output without a call, as a string or as a list.
    - `item`: an item that has a role but is not a message, and is stored unchanged.
    - `list`: the content is a list.
    - `spaced`: tool arguments contain spaces after colons, as `json.dumps` writes them.
    """
    if is_unasked_output(item):
        return "output" if isinstance(item["output"], str) else "outputs"
    if (
        "role" in item
        and item.get("type") != AGENT_MESSAGE
        and (item.get("type") or "message") != "message"
    ):
        return "item"
    return (
        "list" if isinstance(item.get("content"), list) else arguments_style(item.get("arguments"))
    )


def build_message(message: Message, style: str | None) -> dict[str, Any]:
    """Convert stored parts back into a Responses item, as the reverse of `parse_message`.

    The result is the usual form for these parts. `formats.originals` records how the client's
    message differed from it.
    """
    role, parts = message["role"], message["parts"]
    first = parts[0] if len(parts) == 1 else {"type": ""}
    if style in ("output", "outputs"):
        rebuilt = build_message(message, "list" if style == "outputs" else None)
        return {"type": "function_call_output", "output": rebuilt.get("content")}
    if first["type"] == "tool_call":
        return _call_item(first, first["tool_call_id"], first["input"], style)
    if first["type"] == ANSWERED_CALL:
        call = _call_item({"name": first["toolName"]}, first["toolCallId"], first["input"], style)
        return {**call, "output": first["output"]}
    if first["type"] == "tool_result":
        return _result_item(first, first["tool_call_id"], first["output"])
    is_kept = role == ASSISTANT and first["type"] not in ("", "text", *_INPUT_MEDIA, *SPEECH_TYPES)
    if style == "item" or is_kept:
        return dict(first)
    if style != "list" and first.keys() == {"type", "text"}:
        return {"role": role, "content": first["text"]}
    return {"role": role, "content": [_block(part, role) for part in parts]}


def _block(part: Part, role: str) -> Part:
    if part["type"] != "text":
        return part
    if part.get("refusal") is True:
        return {"type": "refusal", "refusal": part["text"]}
    return {**part, "type": "output_text" if role == ASSISTANT else "input_text"}


def _call_item(part: Part, call_id: str, value: Any, style: str | None = None) -> dict[str, Any]:
    kind = part.get("item")
    if kind == TOOL_SEARCH_CALL:
        return {"type": kind, "call_id": call_id, "arguments": value}
    if kind is not None:
        return {"type": kind, _CALL_IDS.get(kind, "call_id"): call_id, **value}
    item = {"call_id": call_id, "name": part["name"]}
    if part.get("custom"):
        return {"type": "custom_tool_call", **item, "input": value}
    return {"type": "function_call", **item, "arguments": arguments_text(value, style)}


def _result_item(part: Part, call_id: str, value: Any) -> dict[str, Any]:
    kind = part.get("item") or "function_call_output"
    # An object with a `type` is the item's `output`. An object without a `type` contains the
    # fields of an item that has no `output`.
    has_fields = isinstance(value, dict) and "type" not in value
    payload = value if has_fields else {"output": value}
    return {"type": kind, _CALL_IDS.get(kind, "call_id"): call_id, **payload}


def build_body(grouped: GroupedTurns, rules: Rules, omitted: Omissions) -> dict[str, Any]:
    """Write the turns as `{"input": […]}`, for `responses.create`."""
    items: list[dict[str, Any]] = []
    assistant = _AssistantWriter(grouped, omitted)
    for turn in grouped.turns:
        if turn.speaker == ASSISTANT:
            items += assistant.write_items(turn)
        else:
            assistant.end_response()
            items += _user_or_system_items(turn, omitted)
    assistant.move(grouped.boundary)
    return {"input": items}


class _Before(NamedTuple):
    """What must be remembered about the already written items of a Responses API request, in order
    to append later items to it."""

    # The ids of the reasoning items and programs among them are in `Boundary.names`.

    newest_seq: int = 0
    """The highest sequence number among the tool results and non-assistant messages sent so far."""
    last_response_seq: int = 0
    """The sequence number of the last assistant message so far."""
    has_reasoning: bool = False
    """Whether the request contains the latest reasoning item of the model response that is being
    written."""
    lost_reasoning: bool = False
    """Whether the latest reasoning item of the model response that is being written may be missing
    from the request. OpenAI then accepts the items after it only without their ids."""


def _user_or_system_items(turn: Turn, omitted: Omissions) -> list[dict[str, Any]]:
    role = turn.speaker
    if role == SYSTEM and turn.message["role"] == "developer":
        role = "developer"
    original = sole_original(turn.pieces) or {}
    if original and "role" not in original:
        return [_request_item(original)]
    item = {**_request_item(original), "role": role} if len(original) > 2 else {"role": role}
    if original and "content" not in original:
        return [item]
    is_list = isinstance(original.get("content"), list)
    if len(turn.pieces) == 1 and turn.pieces[0].kind == TEXT and not is_list:
        return [{**item, "content": turn.pieces[0].text}]
    if content := _input_blocks(turn.pieces, omitted):
        return [{**item, "content": content}]
    return [{**item, "content": left_out(turn.pieces)}] if role == USER else []


def _input_blocks(pieces: list[Piece], omitted: Omissions) -> list[Part]:
    """Write the content blocks of a user message, a system message or a tool output. Content that
    the Responses API does not accept is dropped and reported."""
    return [block for piece in pieces if (block := _input_block(piece, omitted))]


def _original_block(piece: Piece, omitted: Omissions) -> Part | None:
    """Return the piece's content block as the client sent it. Returns None if the piece was
    changed, or was not in a `content` list of this format."""
    if not omitted.is_as_it_came(piece):
        return None
    blocks = object_or_empty(piece.original).get("content")
    if not isinstance(blocks, list) or piece.position >= len(blocks):
        return None
    return without_nulls({**blocks[piece.position], "parsed": None})


def _input_block(piece: Piece, omitted: Omissions) -> Part | None:
    if block := _original_block(piece, omitted):
        return block
    if piece.kind == TEXT:
        if piece.original is not None and "transcript" in piece.part:
            omitted.add(piece, "converted", "sound sent as its transcript")
        return {"type": "input_text", "text": piece.text}
    media = piece.media
    if media and media.kind == "image":
        detail = read_claims(piece.part, 0).detail or "auto"
        where = {"file_id": media.file_id} if media.file_id else {"image_url": media.data_url}
        return {"type": "input_image", "detail": detail, **where}
    if media and media.kind == "file":
        if media.file_id:
            return {"type": "input_file", "file_id": media.file_id}
        if media.url:
            return {"type": "input_file", "file_url": media.url}
        return {
            "type": "input_file",
            "filename": media.name or "file",
            "file_data": media.data_url,
        }
    omitted.add_dropped(piece, f"OpenAI's responses take no {piece.part['type']} of this kind")
    return None


class _AssistantWriter:
    """Writes the items of assistant turns, and tracks which reasoning items were sent.

    OpenAI rejects a reasoning item without the item that followed it. It also rejects an item with
    an `id` if the reasoning before that item is missing. So an item's `id` is removed whenever its
    reasoning may be missing.
    """

    def __init__(self, grouped: GroupedTurns, omitted: Omissions) -> None:
        before = _Before(*grouped.boundary.of_dialect or ())
        newest, last, self._has_reasoning, self._lost_reasoning = before
        self._omitted = omitted
        assistant_seqs: list[int] = [last]
        other_seqs: set[int] = {0, newest}
        for turn in grouped.turns:
            seqs = (piece.message["seq"] or 0 for piece in turn.pieces)
            if turn.speaker == ASSISTANT:
                assistant_seqs.extend(seqs)
            else:
                other_seqs.update(seqs)
            other_seqs.update(piece.message["seq"] or 0 for piece in turn.results)
        self._ends = max(other_seqs), assistant_seqs[-1]
        # A late tool result moves its call, and that call's reasoning, away from the other calls.
        self._after_gap = {
            seq
            for previous, seq in pairwise(assistant_seqs)
            if seq and previous not in (seq - 1, seq) and seq - 1 not in other_seqs
        }
        """The sequence numbers of the assistant messages whose preceding message was dropped or
        moved. The missing message may have been their reasoning."""
        self._earlier_ids = grouped.boundary.names
        self._ids: set[str] = set()

    def move(self, boundary: Boundary) -> None:
        """Save this writer's state in `boundary`, so that later turns can be written separately."""
        boundary.names = self._earlier_ids.plus(self._ids)
        boundary.of_dialect = _Before(*self._ends, self._has_reasoning, self._lost_reasoning)

    def _is_sent(self, name: object) -> bool:
        """Whether the request already contains a reasoning item with this id, or a program
        (model-written code that OpenAI runs) with this call id."""
        return str(name) in self._ids or self._earlier_ids.count(str(name)) > 0

    def end_response(self) -> None:
        """Mark the end of one model response, and forget whether its reasoning was sent."""
        # The state is not reset after every turn, because one response can span several turns: its
        # text and its tool calls are separate items.
        self._has_reasoning = self._lost_reasoning = False

    def write_items(self, turn: Turn) -> list[dict[str, Any]]:
        """Write the items of an assistant turn, followed by the outputs of its tool calls."""
        if not turn.pieces:
            return [
                _output(result, call, False, self._omitted)
                for call in turn.calls
                for result in call.results
            ]
        items: list[dict[str, Any]] = []
        outputs: dict[int, dict[str, Any]] = {}
        for _, run in groupby(turn.pieces, lambda piece: id(piece.message)):
            pieces = list(run)
            if pieces[0].message["seq"] in self._after_gap:
                # The message that is missing here may have been the reasoning.
                self._has_reasoning, self._lost_reasoning = False, True
            if "content" in (pieces[0].original or ()) and pieces[0].kind != REASONING:
                items += self._original_message(pieces)
            else:
                items += self._items_of_pieces(pieces, outputs)
        while items and items[-1].get("type") == "reasoning":
            self._omitted.add(turn.pieces[-1], "reasoning_dropped", "reasoning that led to nothing")
            items.pop()
        if outputs:
            self.end_response()
        return items + [outputs[id(result)] for result in turn.results if id(result) in outputs]

    def _items_of_pieces(
        self, pieces: list[Piece], outputs: dict[int, dict[str, Any]]
    ) -> list[dict[str, Any]]:
        """Write one message item for each run of text, and one item for every other part."""
        items: list[dict[str, Any]] = []
        for is_text, run in groupby(pieces, lambda piece: piece.kind == TEXT):
            if is_text:
                text = "\n\n".join(piece.text for piece in run)
                items.append({"type": "message", "role": ASSISTANT, "content": text})
            else:
                items += filter(None, (self._item(piece, outputs) for piece in run))
        return items

    def _item(self, piece: Piece, outputs: dict[int, dict[str, Any]]) -> dict[str, Any] | None:
        """Write the item for a piece that is not text, or return None if the piece is dropped. The
        items for a tool call's results are added to `outputs`, keyed by `id(result)`."""
        if piece.kind == CALL and not self._is_resendable_mcp_call(piece):
            is_native = not self._lost_reasoning and _is_native(piece)
            for result in piece.results:
                output = _output(result, piece, is_native, self._omitted)
                outputs[id(result)] = self._with_caller(result, output)
            return self._with_caller(piece, _native_call(piece) if is_native else self._call(piece))
        item = self._reasoning(piece) if piece.kind == REASONING else self._opaque_item(piece)
        if isinstance(item, str):
            self._omitted.add_dropped(piece, item)
            return None
        return item

    def _original_message(self, pieces: list[Piece]) -> list[dict[str, Any]]:
        original = object_or_empty(pieces[0].original)
        if (original.get("type") or "message") != "message":
            return [item for piece in pieces if (item := self._item(piece, {}))]
        item = self._with_id(pieces[0], _request_item(original))
        is_list = isinstance(original["content"], list)
        # Truncating a message removes its id.
        had_id = original.get("id") or "shortened" in pieces[0].message
        if is_list and ("id" in item or not had_id):
            blocks = [_original_block(piece, self._omitted) for piece in pieces]
            if None not in blocks:
                return [{**item, "content": blocks}]
        # A message that has lost its id is accepted only with a string as its content.
        if is_list:
            self._omitted.add_message(
                pieces[0].message, "converted", "a list of text sent as a string"
            )
        return self._with_string_content(item, pieces)

    def _with_string_content(
        self, item: dict[str, Any], pieces: list[Piece]
    ) -> list[dict[str, Any]]:
        """Return the message item with its text as one string, and without `id` and `status`.
        Other parts are dropped and reported, and the list is empty if there is no text."""
        for piece in pieces:
            if piece.kind != TEXT:
                self._omitted.add_dropped(piece, f"a model's text cannot hold {piece.part['type']}")
        text = "\n\n".join(piece.text for piece in pieces if piece.kind == TEXT)
        rest = {name: item[name] for name in item if name not in ("id", "status")}
        return [{**rest, "content": text}] if any(piece.kind == TEXT for piece in pieces) else []

    def _call(self, call: Piece) -> dict[str, Any]:
        item = _call_item({**call.part, "name": call.name, "item": None}, call.call_id, call.value)
        if call.original is None:
            return item
        if call.original.get("type") != item["type"]:
            self._omitted.add(
                call, "converted", "a call of OpenAI's own tool sent as that of a function"
            )
            return item
        given = self._with_id(call, _request_item(call.original))
        if self._omitted.has(call):
            return given | item
        return item | given | {"call_id": call.call_id, "name": call.name}

    def _with_id(self, piece: Piece, item: dict[str, Any]) -> dict[str, Any]:
        """Return the item, without its `id` if the reasoning that led to it may be missing. OpenAI
        rejects an item that has an id but lacks its reasoning."""
        if "id" in item and (
            self._lost_reasoning or (piece.by_other_model and not self._has_reasoning)
        ):
            self._omitted.add_message(
                piece.message, "field_dropped", "id left out: its reasoning may be missing"
            )
            return {name: value for name, value in item.items() if name != "id"}
        return item

    def _with_caller(self, piece: Piece, item: dict[str, Any]) -> dict[str, Any]:
        """Return a tool call or output, without a `caller` that refers to an item outside the
        request.

        A `caller` names the model-written code (a `program` item) that made the call. Without
        `caller` and `id`, the call appears to come directly from the model.
        """
        caller = object_or_empty(item.get("caller"))
        if caller.get("type") != PROGRAM or self._is_sent(caller.get("caller_id")):
            return item
        self._omitted.add_message(
            piece.message, "field_dropped", "caller left out: its program is not sent"
        )
        return {name: value for name, value in item.items() if name not in ("caller", "id")}

    def _reasoning(self, piece: Piece) -> dict[str, Any] | str:
        """Write a reasoning item. Returns the reason as a string if the item cannot be sent."""
        item = reasoning_item(piece)
        # A reasoning item without content refers to reasoning that OpenAI has stored.
        is_readable = not piece.is_refused and (item is not None or not piece.by_other_model)
        if "shortened" in piece.message and item is None:
            self._has_reasoning, self._lost_reasoning = False, True
            return "reasoning that has lost its signature by being shortened"
        if is_readable and self._omitted.is_as_it_came(piece):
            item = _request_item(piece.part)
        self._has_reasoning, self._lost_reasoning = item is not None, item is None
        if item is None:
            return "reasoning that only OpenAI has: ask for reasoning.encrypted_content"
        item_id = str(item.get("id"))
        if piece.original is None and self._is_sent(item_id):
            # The AI SDK splits a reasoning item into one part per summary, all with the same id.
            return "reasoning that is there already"
        self._ids.add(item_id)
        return item

    def _is_resendable_mcp_call(self, call: Piece) -> bool:
        """Whether the call is an `mcp_call` item that can be sent back unchanged. Such an item
        contains both the call and its result."""
        has_original = call.original is not None
        return has_original and call.part["type"] == "mcp_call" and not self._lost_reasoning

    def _opaque_item(self, piece: Piece) -> dict[str, Any] | str:
        """Return an item that only OpenAI understands, such as a web search, as the client sent it.
        Returns the reason as a string if the item cannot be sent."""
        if piece.original is None or piece.kind == MEDIA:
            return f"a model's items of OpenAI's cannot hold {piece.part['type']}"
        kind, call_id = piece.part["type"], piece.part.get("call_id")
        if kind == PROGRAM_OUTPUT:
            if not self._is_sent(call_id):
                return "the output of a program that is not sent"
        elif self._lost_reasoning and "id" in piece.part and kind != "compaction":
            return "an item of OpenAI's own whose reasoning is left out"
        elif kind == PROGRAM:
            self._ids.add(str(call_id))
        return _request_item(piece.part)


def reasoning_item(piece: Piece) -> dict[str, Any] | None:
    """Write reasoning as a self-contained Responses item, with encrypted or plain content.

    Returns None if there is no such content, for example if only the item's id is known.
    """
    part, signature = piece.part, piece.signature
    if signature is None or signature.provider != "openai" or not signature.value:
        # Open-weight models return reasoning as plain text in `content`. OpenAI's never do.
        if not part.get("content") or "summary" not in part:
            return None
        return {name: part[name] for name in ("type", "id", "summary", "content") if name in part}
    summary = part.get("summary")
    if not isinstance(summary, list):
        summary = [{"type": "summary_text", "text": piece.text}] if piece.text else []
    return {
        "type": "reasoning",
        "id": signature.id,
        "summary": summary,
        "encrypted_content": signature.value,
    }


def _is_native(call: Piece) -> bool:
    """Whether a call of one of OpenAI's built-in tools can be sent with its original item type.

    The outputs of these tools have fixed shapes. If a result was replaced by a placeholder or an
    excerpt, the call must be sent as a function call instead.
    """
    if not call.part.get("item") or not isinstance(call.value, dict):
        return False
    return all(map(_has_native_output, call.results))


def _has_native_output(result: Piece) -> bool:
    kind = result.part.get("item")
    is_excerpt = kind in _STRUCTURED_OUTPUTS and isinstance(result.value, str)
    return bool(kind) and not is_excerpt and not is_placeholder(result.value)


def _native_call(call: Piece) -> dict[str, Any]:
    item = _call_item(call.part, call.call_id, call.value)
    return _request_item({**object_or_empty(call.original), **item})


_NULLABLE = {"caption", "code", "keys", "outputs", "param", "result", "thumbnail_url", "call_id"}
"""Fields that a request requires even when their value is null."""
_NOT_SENT = ("metadata", "response_metadata", "created_by", "parsed_arguments", "object")


_VOICE_IDS = ("itemId", "previousItemId", "item_id", "previous_item_id")
"""The fields by which the Agents SDKs order the items of a voice session."""


def _request_item(item: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of an item without the fields, nulls and ids that a request does not accept."""
    sent = {name: item[name] for name in item if name not in (*_NOT_SENT, *_VOICE_IDS)}
    cleaned = without_nulls(sent, _NULLABLE)
    if _has_id_of_app(cleaned) or item.get("object") == REALTIME_ITEM:
        cleaned.pop("id", None)
    return cleaned


def _has_id_of_app(item: dict[str, Any]) -> bool:
    """Whether the item's `id` was assigned by the app. OpenAI rejects ids that it did not issue."""
    item_id = item.get("id")
    if not isinstance(item_id, str):
        return False
    if item_id.startswith("__fake_id__"):  # The Agents SDK's id for responses of other APIs.
        return item.get("type") != "reasoning"
    kind = item.get("type")
    is_from_app = kind in (None, "function_call_output", "custom_tool_call_output") or (
        kind == "message" and item.get("role") != ASSISTANT
    )
    return is_from_app and not item_id.startswith(("msg_", "fc_", "fco_", "ctc_", "ctco_"))


def _output(result: Piece, call: Piece, is_native: bool, omitted: Omissions) -> dict[str, Any]:
    original = result.original or {}
    if is_native:
        return _request_item(
            {**original, **_result_item(result.part, result.call_id, result.value)}
        )
    kind = "custom_tool_call_output" if call.part.get("custom") else "function_call_output"
    given = _request_item(original) if original.get("type") == kind else {}
    is_intact = isinstance(given.get("output"), (str, list)) and omitted.is_as_it_came(result)
    if is_intact and not has_foreign_media(result, lambda item: item.get("type") in _INPUT_MEDIA):
        if isinstance(given["output"], list):  # A text note may have replaced a file.
            given["output"] = [
                _block(each, USER)
                if isinstance(each, dict) and each.keys() >= {"type", "text"}
                else each
                for each in given["output"]
            ]
        return {**given, "call_id": result.call_id}
    if original:
        omitted.add(result, "converted", "an output rewritten as that of a function")
    value: Any = contents(result)
    if not isinstance(value, str):
        value = _input_blocks(value, omitted)
    return {**given, "type": kind, "call_id": result.call_id, "output": value}
