"""Reads a history that a request carries: its opening, and the answers by which it is recognized.

A history is the messages of Chat Completions, or the items of the Responses API. Apps rewrite their
system prompt and their questions, but return the model's answers as they got them. So only answers
name a chat.
"""

import re
from collections.abc import Sequence
from hashlib import blake2b
from itertools import accumulate, groupby
from typing import Any, NamedTuple

import msgspec

from context_gateway.protocol.errors import Json

OPENING_MAX = 16
"""Number of first messages in which the opening of a history ends."""

ACKNOWLEDGMENT_CHARS_MAX, CONTEXT_CHARS_MIN = 120, 200
"""Some apps give the model files or rules as a user's long message with a short fixed answer."""

_THOUGHT = re.compile(r"(?s)\s*<think>.*?</think>")
_canonical = msgspec.json.Encoder(order="sorted").encode


def opening_count(history: Sequence[Json]) -> int:
    """The number of first messages, without system messages, that must stay in a window: what
    stands before the first question, and that question. Apps put their standing context there."""
    said = [each for each in history[: 2 * OPENING_MAX] if not _is_system(each)][:OPENING_MAX]
    count = next((at for at, each in enumerate(said) if each.get("role") != "user"), len(said))
    for at in range(count, len(said)):
        given, answer = said[at - 1], said[at]
        is_plain = answer.get("role") == "assistant" and not answer.get("tool_calls")
        is_short = is_plain and len(_text(answer)) <= ACKNOWLEDGMENT_CHARS_MAX
        is_context = given.get("role") == "user" and len(_text(given)) >= CONTEXT_CHARS_MIN
        if (
            at
            and is_short
            and is_context
            and _text(answer).lower().startswith(("ok", "understood"))
        ):
            count = at + 1
    return max(1, count)


def opening_digest(history: Sequence[Json]) -> str:
    """Tells most chats apart from their second turn on. Nothing is stored under it."""
    said = [each for each in history[: 2 * OPENING_MAX] if not _is_system(each)]
    return _digest([_text(each)[:1_000] for each in said[: opening_count(history) + 1]])


class Answers(NamedTuple):
    """The answers of a model in a history, oldest first. Neighbouring items are one answer."""

    starts: list[int]
    ends: list[int]
    """Each is the messages at the positions [start, end)."""
    digests: list[str]
    """For each, a hash of its text and its calls."""
    ids: list[str]
    """For each, a hash of it and of all answers before it."""

    def pair(self, number: int, scope: str) -> str:
        """A hash of answer `number` and the next one. `scope` tells users and sessions apart."""
        return _digest([scope, *self.digests[number : number + 2]])

    def anchors(self) -> list[int]:
        """The numbers of the pairs by which a chat may be named: the first eight, and then four in
        each doubling. A chat is named by its newest pair when it is first recorded. One that is
        older than the gateway has none of the first eight, and waits for a later one."""
        numbers = range(len(self.ends) - 1)
        return [at for at in numbers if at % (1 << max(0, at.bit_length() - 3)) == 0]


def answers_in(history: Sequence[Json]) -> Answers:
    """Never raises, whatever the members of the messages are."""
    starts, ends, digests, end = [], [], [], 0
    for is_answer, run in groupby(history, _is_models):
        items = list(run)
        end += len(items)
        if is_answer:
            text, calls = "", list[Any]()
            for each in items:
                said = _text(each)
                text += (_THOUGHT.sub("", said, 1) if "<think>" in said else said).strip()
                calls += map(_call, _calls(each))
            starts.append(end - len(items))
            ends.append(end)
            digests.append(_digest([text, calls]))
    return Answers(starts, ends, digests, list(accumulate(digests, lambda *both: _digest(both))))


def _is_system(message: Json) -> bool:
    return message.get("role") in ("system", "developer")


def _is_models(message: Json) -> bool:
    if message.get("role") == "assistant":
        return True
    kind = message.get("type")
    return isinstance(kind, str) and (kind == "reasoning" or kind.endswith("_call"))


def _text(message: Json) -> str:
    content = message.get("content")
    if not isinstance(content, list) or message.get("type") == "reasoning":
        return content if isinstance(content, str) else ""
    return "".join([str(part.get("text") or "") for part in content if isinstance(part, dict)])


def _calls(message: Json) -> list[Json]:
    calls = [message] if "call_id" in message else message.get("tool_calls")
    return [call for call in calls if isinstance(call, dict)] if isinstance(calls, list) else []


def _call(call: Json) -> list[Any]:
    """Some servers give every call the same id, and some apps write its arguments in their own
    way."""
    function = call["function"] if isinstance(call.get("function"), dict) else call
    arguments = function.get("arguments", function.get("input")) or "{}"
    try:
        arguments = _canonical(msgspec.json.decode(arguments))
    except (msgspec.DecodeError, RecursionError, TypeError):
        arguments = _canonical(arguments)
    return [call.get("call_id") or call.get("id"), function.get("name"), arguments]


def _digest(value: object) -> str:
    return blake2b(_canonical(value), digest_size=12).hexdigest()
