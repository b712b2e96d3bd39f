"""Finds out whether a plugin keeps the rules of `contextstore.strategies`.

    for finding in await check_plugin("my_strategy"):
        print(finding.rule, finding.case, finding.text)

Each case runs twice, in processes with different hash seeds, because the order of a set is the most
common reason for different results.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import resources
from string import Template
from typing import Any

import msgspec

from context_node.compactors.calls import RunError
from context_node.compactors.replacements import call_plugin, count_message, read_replacement
from context_node.messages.parts import CALL, RESULT, Piece, to_pieces
from context_node.messages.shapes import compact

SEEDS = ("1", "2")
TOKENIZER = "o200k_base"
PROMPT = "You help the customers of a bicycle shop. Answer in one sentence."

Message = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Case:
    """Messages as a plugin gets them: the pinned prefix, then the oldest turns."""

    name: str
    prefix: Sequence[Message]
    turns: Sequence[Message]
    budget: int

    @property
    def messages(self) -> list[Message]:
        return [*self.prefix, *self.turns]


@dataclass(frozen=True, slots=True)
class ConformanceFinding:
    """A rule that the plugin breaks in a case."""

    rule: str
    case: str
    text: str


async def check_plugin(
    name: str,
    config: Mapping[str, Any] | None = None,
    timeout_s: float = 10.0,
    tried: Iterable[Case] | None = None,
) -> list[ConformanceFinding]:
    """All findings in the cases `tried`, by default in all. Ends with the first case in which the
    plugin returns no messages, as most others would only repeat its error. Raises `RunError`
    without such a plugin."""
    findings: list[ConformanceFinding] = []
    for case in tried or cases():
        findings += await _check_case(name, config or {}, timeout_s, case)
        if any(finding.rule in CALL_RULES for finding in findings):
            break
    return findings


def cases() -> Iterator[Case]:
    """Conversations of different kinds, each with a large and a small budget. Each entry of
    cases.json repeats a turn, in which `$n` is the turn's number and `$long` a long text."""
    samples = resources.files(__package__).joinpath("cases.json").read_bytes()
    for name, sample in msgspec.json.decode(samples).items():
        messages = [{"role": "system", "parts": [{"type": "text", "text": PROMPT}]}]
        messages += sample.get("opening", [])
        turn = Template(compact(sample["turn"]))
        for number in range(sample["turns"]):
            messages += msgspec.json.decode(turn.substitute(n=number, long="word " * 2000))
        prefix, *rest = [_stored(seq, message) for seq, message in enumerate(messages, 1)]
        total = sum(message["token_count"] for message in rest)
        for share in (2, 8):
            budget = prefix["token_count"] + max(60, total // share)
            yield Case(f"{name}, 1/{share} of its size", [prefix], rest, budget)


def _stored(seq: int, message: Message) -> Message:
    fields = {"seq": None if "covers" in message else seq, "metadata": {}, **message}
    return {**fields, "token_count": count_message(TOKENIZER, message["parts"])}


async def _check_case(
    name: str, config: Mapping[str, Any], timeout_s: float, case: Case
) -> list[ConformanceFinding]:
    responses = []
    for seed in SEEDS:
        try:
            response = await call_plugin(
                name,
                case.messages,
                case.budget,
                config,
                timeout_s,
                environment={"PYTHONHASHSEED": seed},
                shows_errors=True,
            )
        except RunError as error:
            if error.cause == "config":
                raise
            rule = "is fast enough" if error.cause == "timeout" else "returns messages"
            return [ConformanceFinding(rule, case.name, str(error))]
        responses.append(response)
    findings = []
    if responses[0]["result"] != responses[1]["result"]:
        text = "Two calls differ. Do not use random numbers, the time, or the order of a set."
        findings.append(("is deterministic", text))
    if any(response["is_mutated"] for response in responses):
        findings.append(("leaves its input alone", "It changed the messages that it got."))
    found = await asyncio.to_thread(lambda: list(_check_result(case, responses[0]["result"])))
    return [ConformanceFinding(rule, case.name, text) for rule, text in [*findings, *found]]


def _check_result(case: Case, result: Any) -> Iterator[tuple[str, str]]:
    """The broken rules. The later checks need messages, so they follow only if there are some."""
    if not result:
        yield "returns messages", "It returned no messages. It cannot be `async` or a generator."
        return
    try:
        read = read_replacement(result, "result")
    except RunError as error:
        yield "returns messages", str(error)
        return
    # New messages may have the shape of any SDK.
    messages = [
        given if "parts" in given else {"role": new.role, "parts": new.parts}
        for given, new in zip(result, read, strict=True)
    ]
    for rule, check in CHECKS.items():
        if text := check(case, messages):
            yield rule, text


def _prefix(case: Case, result: list[Message]) -> str:
    if result[: len(case.prefix)] == list(case.prefix):
        return ""
    return "The system messages do not stand unchanged at the beginning."


def _rest(case: Case, result: list[Message]) -> str:
    is_empty = all(message in case.prefix for message in result)
    return "Nothing of the conversation is left, not even a summary." if is_empty else ""


def _budget(case: Case, result: list[Message]) -> str:
    size = sum(count_message(TOKENIZER, message["parts"]) for message in result)
    return f"The result has {size} tokens, the budget {case.budget}." if size > case.budget else ""


def _pairs(case: Case, result: list[Message]) -> str:
    waiting: list[str] = []
    for piece in _pieces(result):
        if piece.kind == CALL:
            waiting.append(piece.call_id)
        elif piece.kind == RESULT:
            if piece.call_id not in waiting:
                return f"The result of {piece.call_id} has no call before it."
            waiting.remove(piece.call_id)
    return f"The call {waiting[0]} has no result." if waiting else ""


def _invented(case: Case, result: list[Message]) -> str:
    known = [(piece.call_id, piece.name, piece.value) for piece in _pieces(case.messages)]
    for piece in _pieces(result):
        is_linked = piece.kind in (CALL, RESULT)
        if is_linked and (piece.call_id, piece.name, piece.value) not in known:
            return f"The conversation has no such call or result: {piece.call_id}."
    return ""


def _kept(case: Case, result: list[Message]) -> str:
    indexes = {message["seq"]: index for index, message in enumerate(case.messages)}
    last = -1
    for message in result:
        seq = message.get("seq")
        if seq is None:
            continue
        if seq not in indexes or message != case.messages[indexes[seq]]:
            return f"Message {seq} was changed; a new message has no `seq`."
        if indexes[seq] <= last:
            return f"Message {seq} is repeated, or out of order."
        last = indexes[seq]
    return ""


def _roles(case: Case, result: list[Message]) -> str:
    new = [message for message in result if message not in case.messages]
    if any(message["role"] in ("system", "developer") for message in new):
        return "A new message has the role system. It would give instructions; use the role user."
    return ""


def _pieces(messages: list[Message]) -> list[Piece]:
    return [piece for message in messages for piece in to_pieces(message)]


CHECKS: dict[str, Callable[[Case, list[Message]], str]] = {
    "keeps system messages": _prefix,
    "keeps something": _rest,
    "keeps the budget": _budget,
    "keeps calls with their results": _pairs,
    "invents no calls or results": _invented,
    "keeps messages as they are": _kept,
    "writes no system messages": _roles,
}
"""Each returns a sentence about the first violation, or an empty text."""

CALL_RULES = ("returns messages", "is fast enough")
"""Without them, the others cannot be checked."""

RULES = (*CALL_RULES, "is deterministic", "leaves its input alone", *CHECKS)
