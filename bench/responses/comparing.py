"""Compares what became of a recording with its independent reading."""

import json
import re
from dataclasses import dataclass
from typing import Any

from reading import Call, Json, Reading, walk

_NEEDED_BACK = {
    *("role", "content", "tool_calls", "images", "name"),
    *("reasoning", "reasoning_content", "reasoning_details", "reasoning_encrypted"),
    *("extra_content", "thought_signature"),
}
"""The fields of a model's message in Chat Completions that any provider reads in a request."""

_THOUGHT_FIELDS = "text", "thinking", "summary"


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a client and the node have made of a recording."""

    ending: str
    error: str
    calls: list[Json]
    """The calls that were handed to the app."""
    given: Json | None
    """The whole response that an SDK's helper has made of the stream, if one was used."""
    stored: list[Json]
    """The messages of the answer."""
    shown: list[Json]
    """Their parts in the format `ai-sdk`."""
    next_request: Json | None
    omitted: list[str]
    """The codes with which the window lists what it leaves out."""
    extra_tokens: int
    """How many more tokens the answer costs than its text, reasoning and calls alone."""


def differences(reading: Reading, outcome: Outcome, format: str) -> list[str]:
    """Name all that differs. The list is empty if the outcome is right."""
    if outcome.ending != reading.ending:
        return [f"ending {outcome.ending} for {reading.ending}"]
    found = {"calls that ran": not _ran_right(reading, outcome)}
    if reading.error:
        found["provider's reason"] = reading.error[:40] not in outcome.error + str(outcome.stored)
    elif reading.reasons:
        found |= _in_history(reading, outcome) | _in_request(reading, outcome, format)
    return [name for name, differs in found.items() if differs]


def _ran_right(reading: Reading, outcome: Outcome) -> bool:
    calls = reading.calls if reading.ending == "more" else []
    calls = [call for call in calls if reading.is_free_text or not isinstance(call.value, str)]
    return len(calls) == len(outcome.calls) and all(
        map(_is_same, calls, outcome.calls, strict=False)
    )


def _is_same(call: Call, ran: Json) -> bool:
    is_unread = call.arguments is None
    return call.name == ran["name"] and (
        is_unread or ran["arguments"] in (call.value, call.arguments)
    )


def _in_history(reading: Reading, outcome: Outcome) -> dict[str, bool]:
    parts = [part for message in outcome.stored for part in message["parts"]]
    text = "".join(part["text"] for part in parts if part["type"] == "text")
    thoughts = [part for part in parts if part["type"] in ("reasoning", "thinking")]
    names = {part.get("name") for part in parts}
    links = {part["url"] for part in outcome.shown if part["type"] == "source-url"}
    kinds = [part["type"] for part in outcome.shown]
    return {
        "role": any(message["role"] == "user" for message in outcome.stored),
        "stored text": text != reading.text,
        "stored reasoning": not _has(thoughts, reading.reasoning),
        "stored calls": not {call.name for call in reading.calls} <= names,
        "stored ids": not {*filter(None, reading.call_ids)} <= {each for _, each in walk(parts)},
        "usage": reading.has_usage and not any(each.get("usage") for each in outcome.stored),
        "links": not reading.links <= links,
        "documents": reading.cites_documents and "source-document" not in kinds,
        "images": kinds.count("file") < reading.images,
        "tokens": outcome.extra_tokens > 10,
    }


def _in_request(reading: Reading, outcome: Outcome, format: str) -> dict[str, bool]:
    request = outcome.next_request
    if request is None:
        return {"no next request": True}
    messages = request.get("messages") or request.get("input") or request["contents"]
    said = [each for each in messages if each.get("role") not in ("user", "tool")]
    parts = [part for message in outcome.stored for part in message["parts"]]
    texts = [part["text"] for part in parts if part["type"] == "text"]
    values = [value for _, value in walk(said)]
    sent = _one_alphabet(" ".join(map(str, values)) + " ")
    # No provider takes reasoning back that has led to nothing.
    signatures = reading.signatures if reading.text.strip() or reading.calls else []
    needs_reasoning = bool(signatures or reading.calls) and format != "openai-responses"
    fields = {name for each in said for name in each} if format == "openai" else set()
    objects = [*_objects(said), *(Call("", each).value for each in values if "{" in str(each))]
    arguments = [call.value for call in reading.calls if isinstance(call.value, dict)]
    return {
        "sent text": not all(_has(said, each, ("text", "content", "refusal")) for each in texts),
        "sent reasoning": needs_reasoning and not _has_reasoning(said, reading.reasoning),
        "sent signatures": any(_one_alphabet(each) not in sent for each in signatures),
        "sent calls": any(_one_alphabet(call.name) not in sent for call in reading.calls),
        "sent arguments": any(each and each not in objects for each in arguments),
        f"sent bookkeeping {json.dumps(sorted(fields - _NEEDED_BACK))}": not fields <= _NEEDED_BACK,
    }


def _has_reasoning(messages: list[Json], text: str) -> bool:
    """Whether the reasoning is there once, and exactly, because a signature covers its spaces."""
    for fields in _THOUGHT_FIELDS, ("reasoning",), ("reasoning_content",):
        found = "".join(str(each) for name, each in walk(messages) if name in fields)
        if text.strip() in found and not (text.strip() and text * 2 in found):
            return True
    return False


def _has(value: Any, text: str, fields: tuple[str, ...] = _THOUGHT_FIELDS) -> bool:
    """Whether these fields of a JSON value have the text, apart from its white space."""
    found = "".join(str(each) for name, each in walk(value) if name in fields)
    return re.sub(r"\s", "", text) in re.sub(r"\s", "", found)


def _objects(value: Any) -> list[Any]:
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return [value, *(found for each in inner for found in _objects(each))]


def _one_alphabet(text: str) -> str:
    """Gemini's SDK for Python writes the other alphabet, and Google takes both."""
    return text.replace("+", "-").replace("/", "_").rstrip("=")
