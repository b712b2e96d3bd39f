"""Hashes a chat history, so that its stored copy can be found even if the request has no ids.

    history = History(hasher, messages)
    history.lookups()               # Metadata filters that find candidate chats in the store.
    history.align(stored_seqs)      # How many messages of a candidate match the history.

A history is a list of Chat Completions messages or Responses API items. Two messages count as equal
if `essence` normalizes them to the same value. Leading system messages are not compared, because
apps put the current time into them.

The *fingerprint* of a message is a keyed hash of the normalized message and of the previous
fingerprint. So one matching fingerprint proves that all messages up to that point match. An
*answer* is a run of consecutive messages from the model. A *turn* is an answer together with the
messages since the previous answer.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from itertools import groupby, islice, pairwise, takewhile
from typing import Any

import msgspec

from context_gateway.protocol.errors import Json
from context_gateway.protocol.histories import is_system, text_of
from context_gateway.protocol.ids import Hasher

FINGERPRINT = "gateway:fingerprint"
"""The metadata key under which a stored message keeps a hash of itself and all messages before it.
The hash is used to find the stored chat for a request that has no ids."""
OPENING = "gateway:opening"
"""The metadata key under which a stored chat keeps a hash of its first two turns. Searching for
that hash finds the chat for a request that has no ids."""
TURN_PREFIX = "gateway:turn:"
"""The prefix of the metadata keys that let a request without ids find its stored chat. A chat has
one entry `"gateway:turn:<hash>": true` for each of its recent turns (a question and its answer)."""

TURNS_KEPT, TURN_FIELDS_MAX = 4, 128
"""Limits on the hashes of turns (a question and its answer) that are saved in a chat's metadata, so
that later requests can find the chat.

Each request saves its last `TURNS_KEPT` turns. A chat keeps at most `TURN_FIELDS_MAX` hashes across
all its branches.
"""
TURNS_TRIED = 16
"""How many of a request's latest turns (a question and its answer) are searched for in the store to
find its chat. One is not enough, because the very latest turns may not have been saved."""
STARTS_TRIED = 100
"""The maximum number of stored messages that are tried as the counterpart of a request's first
message. Some apps send only their last turns, so a request can start anywhere in the stored
chat."""

_NOT_COMPARED = frozenset({"id", "status", "cache_control", "metadata", "hidden"})
_canonical = msgspec.json.Encoder(order="sorted").encode


@dataclass(frozen=True, slots=True)
class Alignment:
    """The result of lining up a request's messages with a stored chat: where in the chat they
    start, and how many of them match."""

    origin: str
    """The hash of the stored message that comes just before the request's first message. Empty if
    the request starts at the beginning of the stored chat."""
    fingerprints: list[str]
    """For each message of the request, a hash of the chat up to that message. A stored message with
    the same hash is a match."""
    messages: int
    """The number of messages at the start of the history that match stored messages."""
    answers: int
    """The number of model answers among the matching messages."""


class History:
    """A request's messages, with the hashes that are needed to find the same chat in the store when
    the request has no ids. Malformed messages never cause an exception."""

    def __init__(self, hasher: Hasher, messages: Sequence[Json]) -> None:
        self.hasher, self.messages = hasher, messages
        self.prompt = [*takewhile(is_system, messages)]
        """The system messages at the start of the history."""
        self._digests = [""] * len(self.prompt) + _digests(hasher, messages[len(self.prompt) :])
        self.answer_ends = _answer_ends(messages)
        """The index in `messages` just after each answer of the model. Consecutive messages from
        the model, such as reasoning and tool calls, count as one answer."""

    def extended(self, answer: Sequence[Json]) -> History:
        """Return a copy of this history with the model's new messages appended."""
        longer = copy(self)
        longer.messages = [*self.messages, *answer]
        longer._digests = self._digests + _digests(self.hasher, answer)
        longer.answer_ends = _answer_ends(longer.messages)
        return longer

    def since(self, start: int) -> History:
        """Return a copy of this history without the messages before index `start`."""
        shorter = copy(self)
        shorter.messages, shorter._digests = self.messages[start:], self._digests[start:]
        shorter.prompt, shorter.answer_ends = [], _answer_ends(shorter.messages)
        return shorter

    def is_compared(self, position: int) -> bool:
        """Whether the message at index `position` is used when comparing this history with a stored
        chat. The system prompt and reasoning are ignored, because apps change or drop them."""
        return bool(self._digests[position])

    def fingerprints(self, before: str = "", start: int = 0) -> list[str]:
        """Return a running hash for each message from index `start` on. Each hash covers the
        message and all messages before it.

        `before` is the hash of the chat before index `start`. The system prompt and reasoning are
        ignored, so those messages repeat the previous hash.
        """
        return [*self._fingerprints(before, start)]

    def with_fingerprints(self, before: str, start: int) -> tuple[list[Json], str]:
        """Return the messages from index `start` on, ready to store, and the whole chat's hash.

        Each message's metadata gets a hash of the chat up to that message. `before` is the hash of
        the chat before index `start`.
        """
        fingerprints, messages = self.fingerprints(before, start), [*self.messages[start:]]
        for at, fingerprint in enumerate(fingerprints):
            if self.is_compared(start + at):
                messages[at] = {**messages[at], "metadata": {FINGERPRINT: fingerprint}}
        return messages, fingerprints[-1] if fingerprints else before

    def turn_fields(self, count: int) -> list[str]:
        """Return a metadata key for each of the last `count` turns (a question and its answer),
        oldest first. Each key contains a hash of its turn, and is used to find the chat in the
        store."""
        turns = [*pairwise([0, *self.answer_ends])][-count:]
        digests = ("".join(self._digests[start:end]).encode() for start, end in turns)
        return [TURN_PREFIX + self.hasher.short(each) for each in digests]

    def answer_pairs(self) -> list[str]:
        """Return up to two hashes that identify this chat by the model's answers alone, in case the
        app rewrites its questions. The last hash covers the last two answers; the hash before it
        covers the third-last and second-last answers."""
        answers = [self._digests[end - 1] for end in self.answer_ends[-3:]]
        return [first + second for first, second in pairwise(answers)]

    def fingerprint_after(self, before: str, position: int) -> str:
        """Return the fingerprint that the message at index `position` has if it follows the message
        with the fingerprint `before`."""
        return self._next(before, self._digests[position])

    def opening(self) -> str | None:
        """Return a hash of the history up to the end of the model's second answer, or None if there
        are fewer answers. The first turn alone would not do, because many chats share it."""
        if len(self.answer_ends) < 2:
            return None
        return next(islice(self._fingerprints("", 0), self.answer_ends[1] - 1, None))

    def lookups(self) -> list[Json]:
        """Return metadata filters that may find this chat in the store, the most likely first."""
        found: list[Json] = [{name: True} for name in reversed(self.turn_fields(TURNS_TRIED))]
        if opening := self.opening():
            found.insert(1, {OPENING: opening})
        return found

    def metadata_patch(self, metadata: Json, *, is_whole: bool) -> Json:
        """Return the update to a stored chat's `metadata` that lets the next request find the chat.

        The update is a JSON merge patch that adds hashes of this history's latest turns and removes
        outdated ones. `is_whole` is true if the history starts at the beginning of the stored chat.
        """
        own = self.turn_fields(TURNS_TRIED)
        newest = own[-TURNS_KEPT:]
        present = [name for name in metadata if name.startswith(TURN_PREFIX)]
        of_others = [name for name in present if name not in own]
        kept = {*newest, *of_others[len(newest) - TURN_FIELDS_MAX :]}
        patch: Json = {name: None for name in present if name not in kept}
        patch |= {name: True for name in newest if name not in metadata}
        if (is_whole or OPENING not in metadata) and (opening := self.opening()):
            patch |= {} if metadata.get(OPENING) == opening else {OPENING: opening}
        return patch

    def align(self, stored: Mapping[str, int]) -> Iterator[Alignment]:
        """Yield each way in which this history's messages line up with those of a stored chat.

        `stored` maps the hashes of the stored messages to their sequence numbers. A match may start
        in the middle of the stored chat, because some apps send only their last turns.
        """
        whole = self.fingerprints()
        for position in reversed(range(len(whole))):
            if self._digests[position] and whole[position] in stored:
                yield self._alignment("", whole, position + 1)
                break
        first = next(filter(None, self._digests), "")
        newest_first = sorted(stored, key=stored.__getitem__, reverse=True)
        origins = (each for each in newest_first if self._next(each, first) in stored)
        for origin in islice(origins, STARTS_TRIED):
            fingerprints = self.fingerprints(origin)
            count = len([*takewhile(stored.__contains__, fingerprints)])
            while count and not self._digests[count - 1]:
                count -= 1
            yield self._alignment(origin, fingerprints, count)

    def _alignment(self, origin: str, fingerprints: list[str], count: int) -> Alignment:
        return Alignment(origin, fingerprints, count, bisect_right(self.answer_ends, count))

    def _fingerprints(self, before: str, start: int) -> Iterator[str]:
        for digest in self._digests[start:]:
            before = self._next(before, digest) if digest else before
            yield before

    def _next(self, before: str, digest: str) -> str:
        return self.hasher.long(f"{before} {digest}".encode())


def without_fingerprint(item: Json) -> Json:
    """Return a stored item without its `metadata` field. That field holds only a hash for the
    gateway's own use, which clients and models should not see."""
    return {name: item[name] for name in item if name != "metadata"} if "metadata" in item else item


def essence(message: Json) -> Json | None:
    """Normalize a message for comparison, removing what an app may change when it sends the message
    again, such as ids and reasoning.

    The result is still a valid message. Returns None if nothing remains, as for a reasoning item.
    """
    if message.get("type") == "reasoning":
        return None
    if message.get("role") == "assistant":
        return _answer_essence(message)
    kept = {
        name: value
        for name, value in message.items()
        if name not in _NOT_COMPARED and value is not None
    }
    if "arguments" in kept:
        kept["arguments"] = _plain_arguments(kept["arguments"])
    for name in kept.keys() & {"content", "output"}:
        kept[name] = _plain_content(kept[name])
    return kept


def _answer_essence(message: Json) -> Json | None:
    text = text_of(message)
    before, _, rest = text.partition("<think>")
    _, has_thought, after = rest.partition("</think>")
    kept: Json = {"type": "message", "role": "assistant"}
    kept["content"] = (before + after if has_thought else text).strip()
    if isinstance(calls := message.get("tool_calls"), list) and calls:
        kept["tool_calls"] = [*map(_plain_call, calls)]
    return kept if kept["content"] or "tool_calls" in kept else None


def _plain_call(call: Any) -> Any:
    if not (isinstance(call, dict) and isinstance(function := call.get("function"), dict)):
        return call
    return [call.get("id"), function.get("name"), _plain_arguments(function.get("arguments"))]


def _plain_arguments(arguments: Any) -> Any:
    """Normalize a tool call's JSON arguments, because apps parse them and serialize them
    differently."""
    if arguments and not isinstance(arguments, str):
        return arguments
    try:
        return _canonical(msgspec.json.decode(arguments or "{}")).decode()
    except msgspec.DecodeError, RecursionError:
        return arguments


def _plain_content(content: Any) -> Any:
    """Normalize a message's content, so that it compares equal when an app sends it again. A list
    of text parts becomes one string, and prompt cache markers (`cache_control`) are removed."""
    if not (isinstance(content, list) and all(isinstance(part, dict) for part in content)):
        return content
    if all(isinstance(part.get("text"), str) for part in content):
        return "".join([part["text"] for part in content])
    return [{name: part[name] for name in part if name != "cache_control"} for part in content]


def _digests(hasher: Hasher, messages: Sequence[Json]) -> list[str]:
    """Return a hash of each message's content, for comparing chats. A message with nothing to
    compare, such as reasoning, gets an empty string."""
    return [hasher.long(_canonical(kept)) if kept else "" for kept in map(essence, messages)]


def _answer_ends(messages: Sequence[Json]) -> list[int]:
    """Return the index just after each run of consecutive messages from the model."""
    ends, end = [], 0
    for is_answer, run in groupby(messages, _is_from_model):
        end += len([*run])
        if is_answer:
            ends.append(end)
    return ends


def _is_from_model(message: Json) -> bool:
    if message.get("role") == "assistant":
        return True
    kind = message.get("type")
    return isinstance(kind, str) and (kind == "reasoning" or kind.endswith("_call"))
