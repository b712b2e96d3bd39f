"""Reads what a model has said from the JSON on the wire. It shares no code with the product.

It builds no message, as the product does. It only lists the texts, calls, signatures and links in
the order in which they have arrived.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

Json = dict[str, Any]

_CUT = {"length", "model_length", "max_tokens", "max_output_tokens"}
_CUT |= {"model_context_window_exceeded"}
_DONE = {"stop", "end_turn", "stop_sequence", "completed", "complete", "eos", "eos_token"}
_CALLS = {"tool_calls", "tool_use", "function_call"}
_MORE = {"pause_turn", "compaction"}
_APP_ITEMS = {"computer_call", "local_shell_call", "shell_call", "apply_patch_call"}
_APP_ITEMS |= {"tool_search_call", "mcp_approval_request"}


@dataclass(slots=True)
class Call:
    name: str
    arguments: Any = ""
    """Their text, or their value. None for a provider's own tool, whose arguments are not read."""

    @property
    def value(self) -> Any:
        """The arguments as an object, or else their text."""
        if not isinstance(self.arguments, str):
            return self.arguments
        try:
            return json.loads(self.arguments.strip() or "{}") or {}
        except ValueError:
            return self.arguments


@dataclass(slots=True)
class Reading:
    text: str = ""
    reasoning: str = ""
    calls: list[Call] = field(default_factory=list)
    """The calls that the app has to run."""
    call_ids: set[str | None] = field(default_factory=set)
    signatures: list[str] = field(default_factory=list)
    links: set[str] = field(default_factory=set)
    cites_documents: bool = False
    images: int = 0
    reasons: list[str] = field(default_factory=list)
    error: str = ""
    has_usage: bool = False
    is_free_text: bool = False
    """Whether a call is that of a custom tool, whose input need not be JSON."""

    @property
    def ending(self) -> str:
        """`completed`, `length`, `failed`, or `more` if the model has to be asked again."""
        reasons = {reason.lower() for reason in self.reasons}
        if self.error or not reasons or reasons - _CUT - _DONE - _CALLS - _MORE:
            return "failed"
        if reasons & _CUT or any(map(self._breaks_off, self.calls)):
            return "length"
        if self.calls or reasons & _MORE:
            return "more"
        return "failed" if reasons & _CALLS else "completed"

    def _breaks_off(self, call: Call) -> bool:
        is_text = isinstance(call.value, str) and not self.is_free_text
        return is_text and call.value.count("{") > call.value.count("}")

    def cite(self, sources: Any) -> None:
        """Note a list of sources. One without a link is a document."""
        for source in sources or ():
            fields = [("url", source)] if isinstance(source, str) else list(walk(source))
            links = [each for name, each in fields if name in ("url", "uri", "link", "source")]
            links = [each for each in links if re.match("https?://", str(each))]
            self.links.update(links[:1])
            # OpenRouter's annotation `file` is its copy of the user's upload.
            self.cites_documents |= not links and ("type", "file") not in fields


def walk(value: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each text and number in a JSON value, with the name of its field."""
    if isinstance(value, dict):
        for inner, each in value.items():
            yield from walk(each, inner)
    elif isinstance(value, list):
        for each in value:
            yield from walk(each, name)
    elif value is not None:
        yield name, value


def read(format: str, events: list[Json]) -> Reading:
    reading = Reading()
    _READERS[format](reading, events)
    for event in events:
        holder = event.get("response") or event
        if error := holder.get("error") or (event.get("type") == "error" and event):
            reading.error = str(error.get("message") if isinstance(error, dict) else error)
        counts = "completion_tokens", "output_tokens", "outputTokens", "candidatesTokenCount"
        reading.has_usage |= any(name in counts and count for name, count in walk(event))
    reading.signatures = [each for each in reading.signatures if each]
    return reading


def _chat(reading: Reading, events: list[Json]) -> None:
    by_index: dict[Any, tuple[Any, Call]] = {}
    for event in events:
        for name in "citations", "search_results", "web_search":
            reading.cite(event.get(name))
        reading.cite((event.get("venice_parameters") or {}).get("web_search_citations"))
        for choice in event.get("choices") or ():
            if choice.get("index"):
                continue
            reason, native = choice.get("finish_reason"), choice.get("native_finish_reason")
            reading.reasons += [reason] if reason else []
            reading.reasons += [native] if str(native).lower() in _CUT else []
            is_whole = len(events) == 1 and choice.get("message")
            said = choice.get("message" if is_whole else "delta") or {}
            _chat_content(reading, said)
            legacy = said.get("function_call") or {}
            pieces = [{"function": legacy}] if any(legacy.values()) else said.get("tool_calls")
            for piece in pieces or ():
                _chat_call(reading, piece, {} if is_whole else by_index)
    # Snowflake gives no reason. Its response is whole when the usage has come.
    if not reading.reasons and events[-1].get("usage") and (reading.text or reading.calls):
        reading.reasons.append("stop")


def _chat_content(reading: Reading, said: Json) -> None:
    content = "" if said.get("content") is None else said["content"]
    content = content if isinstance(content, str | list) else json.dumps(content)
    for part in [{"text": content}] if isinstance(content, str) else content:
        reading.text += part.get("text") or ""
        thoughts = walk(part.get("thinking") or part.get("summary"), "text")
        reading.reasoning += "".join(each for name, each in thoughts if name == "text")
    reading.text += said.get("refusal") or ""
    details = said.get("reasoning_details") or []
    in_details = "".join(each.get("text") or each.get("summary") or "" for each in details)
    reading.reasoning += said.get("reasoning_content") or said.get("reasoning") or in_details
    signed = walk([details, said.get("extra_content"), said.get("tool_calls")])
    names = "signature", "thought_signature", "data"
    reading.signatures += [each for name, each in signed if name in names]
    reading.images += len(said.get("images") or ())
    reading.cite(said.get("annotations"))
    for tool in said.get("executed_tools") or ():
        reading.cite((tool.get("search_results") or {}).get("results"))


def _chat_call(reading: Reading, piece: Json, by_index: dict[Any, tuple[Any, Call]]) -> None:
    function = piece.get("function") or piece.get("custom") or {}
    reading.is_free_text |= bool(piece.get("custom"))
    id, call = by_index.get(piece.get("index"), (None, None))
    if call is None or (piece.get("id") and piece["id"] != id):
        call = Call("")
        reading.call_ids.add(piece.get("id"))
        by_index[piece.get("index")] = piece.get("id"), call
        reading.calls.append(call)
    call.name = call.name or function.get("name") or ""
    arguments = function.get("arguments") or function.get("input") or ""
    call.arguments += arguments if isinstance(arguments, str) else json.dumps(arguments)


def _responses(reading: Reading, events: list[Json]) -> None:
    states = [event.get("response") or event for event in events]
    last = next((each for each in reversed(states) if "status" in each and "output" in each), {})
    if last.get("status"):
        reading.reasons.append(
            (last.get("incomplete_details") or {}).get("reason") or last["status"]
        )
    done = [each["item"] for each in events if each.get("type") == "response.output_item.done"]
    # The last event has the form that OpenAI takes back, with signatures that are made anew.
    items = max(last.get("output") or [], done, key=len)
    answered = {item.get("call_id") for item in items if item["type"].endswith("_output")}
    custom_tools = {tool.get("name") for tool in last.get("tools") or ()}
    for item in items:
        kind = item["type"]
        is_hosted = item.get("execution") == "server" or item.get("call_id", "") in answered
        if kind == "message":
            for block in item["content"]:
                reading.text += block.get("text") or block.get("refusal") or ""
                reading.cite(block.get("annotations"))
        elif kind == "reasoning":
            blocks = item.get("summary") or item.get("content") or ()
            reading.reasoning += "".join(block["text"] for block in blocks)
            reading.signatures.append(item.get("encrypted_content"))
        elif kind == "function_call":
            reading.calls.append(Call(item["name"], item.get("arguments") or ""))
            reading.call_ids.add(item.get("call_id"))
        elif kind == "custom_tool_call" and item["name"] in custom_tools:
            reading.calls.append(Call(item["name"], item["input"]))
            reading.is_free_text = True
        elif kind in _APP_ITEMS and not is_hosted:
            reading.calls.append(Call(kind.removesuffix("_call"), None))
    reading.cite(last.get("citations"))


def _anthropic(reading: Reading, events: list[Json]) -> None:
    by_index: dict[Any, Call] = {}
    for event in events:
        message, delta = event.get("message") or event, event.get("delta") or {}
        if not isinstance(message, dict):
            continue
        piece: Any
        for piece in *(message.get("content") or ()), event.get("content_block") or {}, delta:
            reading.text += piece.get("text") or ""
            reading.reasoning += piece.get("thinking") or ""
            reading.signatures += [piece.get("signature"), piece.get("data")]
            reading.cite(piece.get("citations"))
            reading.cite([piece["citation"]] if "citation" in piece else ())
            if piece.get("type") == "tool_use":
                by_index[event.get("index")] = Call(piece["name"], piece.get("input") or "")
                reading.calls.append(by_index[event.get("index")])
                reading.call_ids.add(piece.get("id"))
        if delta.get("partial_json") and (call := by_index.get(event["index"])):
            call.arguments = call.arguments if isinstance(call.arguments, str) else ""
            call.arguments += delta["partial_json"]
        reading.reasons += filter(None, [message.get("stop_reason"), delta.get("stop_reason")])


def _gemini(reading: Reading, events: list[Json]) -> None:
    for event in events:
        reading.reasons += filter(None, [(event.get("promptFeedback") or {}).get("blockReason")])
        for candidate in (event.get("candidates") or ())[:1]:
            reading.reasons += filter(None, [candidate.get("finishReason")])
            reading.cite((candidate.get("groundingMetadata") or {}).get("groundingChunks"))
            for part in (candidate.get("content") or {}).get("parts") or ():
                if part.get("thought"):
                    reading.reasoning += part.get("text") or ""
                else:
                    reading.text += part.get("text") or ""
                reading.signatures.append(part.get("thoughtSignature"))
                reading.images += bool(part.get("inlineData"))
                if (call := part.get("functionCall")) and call.get("name"):
                    reading.calls.append(Call(call["name"], call.get("args") or {}))


def _bedrock(reading: Reading, events: list[Json]) -> None:
    by_index: dict[Any, Call] = {}
    for event in events:
        is_whole = "output" in event
        body = event if is_whole else next(iter(event.values()))
        reading.reasons += filter(None, [body.get("stopReason")])
        index = body.get("contentBlockIndex")
        pieces = [body.get("start") or body.get("delta") or {}]
        for piece in event["output"]["message"]["content"] if is_whole else pieces:
            cited = piece.get("citationsContent") or {}
            reading.text += "".join(each["text"] for each in cited.get("content") or ())
            reading.text += piece.get("text") or ""
            reading.cite(cited.get("citations") or filter(None, [piece.get("citation")]))
            for name, value in walk(piece.get("reasoningContent")):
                if name == "text":
                    reading.reasoning += value
                else:
                    reading.signatures.append(value)
            use = piece.get("toolUse") or {}
            if use.get("name") and use.get("type") != "server_tool_use":
                by_index[index] = Call(use["name"], use.get("input") or "")
                reading.calls.append(by_index[index])
                reading.call_ids.add(use.get("toolUseId"))
            elif use.get("input") and not is_whole and index in by_index:
                by_index[index].arguments += use["input"]


_READERS = {
    "openai": _chat,
    "openai-responses": _responses,
    "anthropic": _anthropic,
    "gemini": _gemini,
    "bedrock": _bedrock,
}
