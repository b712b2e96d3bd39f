"""Describes a history by hashes, so that its stored copy can be found without any ids.

    history = History(hasher, messages)
    history.lookups()               # The metadata by which its context can be listed.
    history.align(stored_seqs)      # How far the messages of that context are equal to it.

A history is the messages of Chat Completions, or the items of the Responses API. Two messages are
equal if they have the same `essence`. System messages at the beginning are not compared, because
apps put the time into them.

The *fingerprint* of a message is a keyed hash of its essence and of the fingerprint before it. So
one equal fingerprint proves that all messages up to there are equal. A *turn* is an answer of the
model, with the messages since the answer before it.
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
"""In the metadata of a stored item."""
OPENING = "gateway:opening"
"""In the metadata of a context: the fingerprint of its second answer."""
TURN_PREFIX = "gateway:turn:"
"""In the metadata of a context: with the hash of a recent turn, the name of a field that is
true."""

TURNS_KEPT, TURN_FIELDS_MAX = 4, 128
"""The number of its newest turns by which a chat can be found, and of all such fields in a context.
Each of its branches has its own newest turns, and may be another caller's chat."""
TURNS_TRIED = 16
"""The number of a history's newest turns that are looked up. The store may have missed some."""
STARTS_TRIED = 100
"""The number of stored messages that are tried as the first one of a history."""

_NOT_COMPARED = frozenset({"id", "status", "cache_control", "metadata", "hidden"})
_canonical = msgspec.json.Encoder(order="sorted").encode


@dataclass(frozen=True, slots=True)
class Alignment:
    """One way in which the beginning of a history equals stored messages."""

    origin: str
    """The fingerprint of the stored message before the history; empty if there is none."""
    fingerprints: list[str]
    """Those of all messages of the history, counted from `origin`."""
    messages: int
    answers: int
    """So many first messages of the history are stored, and so many answers are among them."""


class History:
    """The hashes of a list of messages. Never raises, whatever fields the messages have."""

    def __init__(self, hasher: Hasher, messages: Sequence[Json]) -> None:
        self.hasher, self.messages = hasher, messages
        self.prompt = [*takewhile(is_system, messages)]
        """The system messages at its beginning."""
        self._digests = [""] * len(self.prompt) + _digests(hasher, messages[len(self.prompt) :])
        self.answer_ends = _answer_ends(messages)
        """For each answer, the position after its last message."""

    def extended(self, answer: Sequence[Json]) -> "History":
        """This history with the model's new messages."""
        longer = copy(self)
        longer.messages = [*self.messages, *answer]
        longer._digests = self._digests + _digests(self.hasher, answer)
        longer.answer_ends = _answer_ends(longer.messages)
        return longer

    def since(self, start: int) -> "History":
        """This history without its messages before the position `start`."""
        shorter = copy(self)
        shorter.messages, shorter._digests = self.messages[start:], self._digests[start:]
        shorter.prompt, shorter.answer_ends = [], _answer_ends(shorter.messages)
        return shorter

    def is_compared(self, position: int) -> bool:
        """False for the system prompt and for reasoning."""
        return bool(self._digests[position])

    def fingerprints(self, before: str = "", start: int = 0) -> list[str]:
        """Those of the messages from `start` on, if they follow the fingerprint `before`. A message
        that is not compared repeats the fingerprint before it."""
        return [*self._fingerprints(before, start)]

    def with_fingerprints(self, before: str, start: int) -> tuple[list[Json], str]:
        """The messages from `start` on with their `fingerprints` in their metadata, and the last
        fingerprint."""
        fingerprints, messages = self.fingerprints(before, start), [*self.messages[start:]]
        for at, fingerprint in enumerate(fingerprints):
            if self.is_compared(start + at):
                messages[at] = {**messages[at], "metadata": {FINGERPRINT: fingerprint}}
        return messages, fingerprints[-1] if fingerprints else before

    def turn_fields(self, count: int) -> list[str]:
        """The names in a context's metadata that stand for the newest turns, the oldest first."""
        turns = [*pairwise([0, *self.answer_ends])][-count:]
        digests = ("".join(self._digests[start:end]).encode() for start, end in turns)
        return [TURN_PREFIX + self.hasher.short(each) for each in digests]

    def answer_pairs(self) -> list[str]:
        """A hash for each of the last two pairs of neighbouring answers, the older first. They stay
        the same when an app rewrites the question between them."""
        answers = [self._digests[end - 1] for end in self.answer_ends[-3:]]
        return [first + second for first, second in pairwise(answers)]

    def opening(self) -> str | None:
        """The fingerprint of the second answer, if there is one. Many chats share a first turn."""
        if len(self.answer_ends) < 2:
            return None
        return next(islice(self._fingerprints("", 0), self.answer_ends[1] - 1, None))

    def lookups(self) -> list[Json]:
        """Filters for a list of contexts, any of which may find this chat. The likeliest first."""
        found: list[Json] = [{name: True} for name in reversed(self.turn_fields(TURNS_TRIED))]
        if opening := self.opening():
            found.insert(1, {OPENING: opening})
        return found

    def metadata_patch(self, metadata: Json, *, is_whole: bool) -> Json:
        """The merge patch after which a context with this metadata is found by the next request.
        `is_whole`: the history begins where the stored chat does."""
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
        """The ways in which this history may lie in a context, of which `stored` has the seqs by
        fingerprint. An app may send its whole chat, or only its last turns."""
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
    """The item as it was before `History.with_fingerprints`. Items have no other metadata."""
    return {name: item[name] for name in item if name != "metadata"} if "metadata" in item else item


def essence(message: Json) -> Json | None:
    """The message without all that an app may change when it sends it again, such as ids and
    thoughts. It is a valid message itself. None if nothing is left, as for reasoning."""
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
    """Apps parse the arguments of a call, and write them again in their own way."""
    if arguments and not isinstance(arguments, str):
        return arguments
    try:
        return _canonical(msgspec.json.decode(arguments or "{}")).decode()
    except (msgspec.DecodeError, RecursionError):
        return arguments


def _plain_content(content: Any) -> Any:
    """A list of texts is the same as its text. Apps move `cache_control` at each request."""
    if not (isinstance(content, list) and all(isinstance(part, dict) for part in content)):
        return content
    if all(isinstance(part.get("text"), str) for part in content):
        return "".join([part["text"] for part in content])
    return [{name: part[name] for name in part if name != "cache_control"} for part in content]


def _digests(hasher: Hasher, messages: Sequence[Json]) -> list[str]:
    """Empty for a message without an essence."""
    return [hasher.long(_canonical(kept)) if kept else "" for kept in map(essence, messages)]


def _answer_ends(messages: Sequence[Json]) -> list[int]:
    """Neighbouring messages of the model are one answer."""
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
