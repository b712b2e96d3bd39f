"""The promises W1 to W7 on whole conversations, in the dialects of all SDKs and with every
strategy: generated ones, and the three samples of `bench/`."""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache, lru_cache
from itertools import pairwise, product
from random import Random
from typing import Any

import msgspec
import pytest

from context_node.state.messages.histories import write_history
from context_windows.formats import FORMATS
from formats.conversations import conversations as generated
from formats.replays.chat import Chat, prepare_messages
from formats.replays.real import BUDGETS, POLICIES
from formats.replays.talks import Talk, made_up, replayed
from support.formats.datasets import SAMPLE, read_conversations
from support.formats.stored_messages import stored
from support.machine.effort import EFFORT, USUAL, examples

pytestmark = pytest.mark.generated

Message = dict[str, Any]
Window = dict[str, Any]


def talks() -> Iterator[Talk]:
    yield from map(made_up, range(examples(300)))
    settings = product(read_conversations(SAMPLE), BUDGETS, POLICIES)
    chosen = list(settings)[:: 1 if EFFORT > USUAL else 2]
    for number, (conversation, token_budget, policy) in enumerate(chosen):
        format = FORMATS[number % len(FORMATS)]
        messages = write_history(stored(conversation["messages"], "openai"), format)
        yield Talk(messages, token_budget, policy)


@cache
def replays() -> list[tuple[Talk, list[tuple[bytes, list[bytes]]]]]:
    """Each talk, with the window and the history after each of its steps."""
    return [
        (talk, [(chat.window_bytes(), bodies(chat)) for chat in replayed(talk)]) for talk in talks()
    ]


parsed = lru_cache(maxsize=1_000)(msgspec.json.decode)
"""Each step has the messages of the steps before it again."""


def check_each(check: Callable[[list[Message], Window], None]) -> None:
    for talk, steps in replays():
        for encoded, stored_bodies in steps:
            window = msgspec.json.decode(encoded)
            try:
                check([*map(parsed, stored_bodies)], window)
            except AssertionError as error:
                error.add_note(f"{talk}\n{json.dumps(window)}")
                raise


@pytest.mark.slow
@pytest.mark.full
def test_w1_a_window_is_within_its_budget_or_says_why_not() -> None:
    def check(history: list[Message], window: Window) -> None:
        used = sum(message["token_count"] for message in window["messages"])
        assert used == window["used_tokens"]
        assert (used > window["token_budget"]) == window["over_budget"]
        assert window["over_budget"] == ("over_budget_reason" in window)

    check_each(check)


@pytest.mark.slow
def test_w2_a_call_and_its_result_stay_or_leave_together() -> None:
    def check(history: list[Message], window: Window) -> None:
        calls, results = links(window["messages"])
        history_calls, history_results = links(history)
        assert results.keys() <= calls.keys()
        for call_id in calls.keys() & history_results.keys():
            if history_calls[call_id] == history_results[call_id] == 1:
                assert call_id in results

    check_each(check)


@pytest.mark.slow
def test_w3_the_system_messages_at_the_beginning_never_leave() -> None:
    def check(history: list[Message], window: Window) -> None:
        prefix = []
        for message in history:
            if message["role"] not in ("system", "developer"):
                break
            prefix.append(message["seq"])
        assert [message["seq"] for message in window["messages"]][: len(prefix)] == prefix

    check_each(check)


@pytest.mark.slow
def test_w4_a_window_that_is_not_rewritten_only_grows_at_its_end() -> None:
    grown = 0
    for talk, steps in replays():
        windows = (msgspec.json.decode(window) for window, _ in steps)
        for before, after in pairwise(windows):
            if before["rewritten_version"] == after["rewritten_version"]:
                stays = before["messages"]
                if before["last_seq"] == after["last_seq"]:  # the newest message has grown
                    stays = [each for each in stays if each["seq"] != after["last_seq"]]
                assert after["messages"][: len(stays)] == stays, talk
                grown += 1
    assert grown


@pytest.mark.slow
@pytest.mark.full
def test_w5_a_conversation_gives_the_same_windows_whenever_a_node_forgets_or_restarts() -> None:
    for talk, steps in replays():
        random = Random(len(talk.messages))
        for chat, (window, _) in zip(replayed(talk), steps, strict=True):
            random.choice((chat.forget, chat.restart, chat.flush, int))()
            assert chat.window_bytes() == window, talk


@pytest.mark.slow
def test_w6_compaction_leaves_the_history_as_it_was() -> None:
    for talk, steps in replays():
        before: list[bytes] = []
        for _, now in steps:
            sealed = len(before) if len(now) > len(before) else -1  # the newest one has grown
            assert now[:sealed] == before[:sealed], talk
            assert [parsed(body)["seq"] for body in now] == list(range(1, len(now) + 1))
            before = now


@pytest.mark.sampled
@pytest.mark.parametrize("format", FORMATS)
def test_w7_history_comes_back_as_the_sdk_wrote_it(format: str) -> None:
    for seed in range(examples(300)):
        (conversation,) = generated([seed], format)
        chat = Chat(300, POLICIES[0])
        for message in conversation.messages:
            chat.say_prepared(prepare_messages([message], format))

        written = write_history([*map(json.loads, bodies(chat))], format)

        if format == "parts":
            written = [{name: each[name] for name in ("role", "parts")} for each in written]
        assert written == conversation.messages


def bodies(chat: Chat) -> list[bytes]:
    """The stored messages, as pages show them."""
    chat.flush()
    context = chat.context("c")
    assert context is not None
    rows = chat.rows(context.ordinal, [(1, context.meta.last_seq)])
    return [body for _, body, _ in rows]


def links(messages: list[Message]) -> tuple[Counter[str], Counter[str]]:
    """How often each id is that of a call, and of a result. A part of the AI SDK may be both."""
    calls: Counter[str] = Counter()
    results: Counter[str] = Counter()
    for part in (part for message in messages for part in message["parts"]):
        kind = part["type"]
        if "state" in part and "toolCallId" in part:
            calls[part["toolCallId"]] += 1
            results[part["toolCallId"]] += part["state"].startswith("output-")
        elif kind in ("tool_call", "tool-call", "tool_use"):
            calls[part.get("tool_call_id") or part.get("toolCallId") or part["id"]] += 1
        elif kind in ("tool_result", "tool-result"):
            names = ("tool_call_id", "tool_use_id", "toolCallId")
            results[next(part[name] for name in names if name in part)] += 1
    return calls, +results
