"""A window that only grows at its end gives a request that only grows at its end: prompt caches
stay valid, and signed thinking stays where it was."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_windows.formats import FORMATS, write_window

LISTS = {"openai-responses": "input", "gemini": "contents"}
MODELS = {"openai": "mistral-large", "anthropic": "claude-opus-4-5", "gemini": "gemini-3.8-flash"}

IDS = st.sampled_from(["a", "b", "call_1", "functions.f:0"])
TEXTS = st.sampled_from(["hi", "What is it?", " ", ""])


def message(role: str, *parts: dict[str, Any]) -> dict[str, Any]:
    return {"role": role, "parts": list(parts), "metadata": {}}


def text(said: str) -> dict[str, Any]:
    return {"type": "text", "text": said}


@st.composite
def rounds(draw: st.DrawFn) -> list[dict[str, Any]]:
    """Calls of the model with their results."""
    ids = draw(st.lists(IDS, min_size=1, max_size=3, unique=True))
    calls = [{"type": "tool_call", "tool_call_id": each, "name": "f", "input": {}} for each in ids]
    signed = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    before = draw(st.sampled_from([[], [signed], [text("I will look.")]]))
    results = [
        {"type": "tool_result", "tool_call_id": each, "output": "42"}
        for each in draw(st.permutations(ids))
    ]
    said = [message("assistant", *before, *calls)]
    if draw(st.booleans()):
        return said + [message("tool", each) for each in results]
    return [*said, message("user", *results)]


@st.composite
def conversations(draw: st.DrawFn) -> list[dict[str, Any]]:
    messages = [message("system", text("Be brief."))] if draw(st.booleans()) else []
    for _ in range(draw(st.integers(1, 4))):
        messages.append(message("user", text("Well?")))
        if draw(st.booleans()):
            messages.append(message("system", text("It is 10:04.")))
        for more in draw(st.lists(rounds(), max_size=2)):
            messages += more
        messages.append(message("assistant", text(draw(TEXTS))))
        if draw(st.booleans()):
            messages.append(message("user", text(draw(TEXTS))))
    return [{"seq": seq, **each} for seq, each in enumerate(messages, 1)]


@pytest.mark.slow
@settings(max_examples=150)
@given(conversations(), st.sampled_from(FORMATS), st.booleans())
def test_a_growing_window_gives_a_growing_request(
    messages: list[dict[str, Any]], format: str, names_model: bool
) -> None:
    model = MODELS.get(format) if names_model else "claude-opus-4-5"
    before: list[Any] = []
    for count in range(1, len(messages) + 1):
        made = write_window(messages[:count], format, model)
        if made.waits_for:
            continue  # no model can be asked now
        written = [made.body.get("system"), *made.body[LISTS.get(format, "messages")]]
        assert is_grown(before, written), (before, written)
        before = written


@pytest.mark.slow
@settings(max_examples=100)
@given(conversations())
def test_nothing_changes_before_an_answer_where_system_text_may_stand_behind_a_user(
    messages: list[dict[str, Any]],
) -> None:
    """There it becomes a user's text if the user goes on, which no model has seen yet."""
    before: list[Any] = []
    for count in range(1, len(messages) + 1):
        made = write_window(messages[:count], "anthropic", "claude-opus-5-5")
        if made.waits_for:
            continue
        written = made.body["messages"]
        while before and before[-1]["role"] != "assistant":
            before.pop()
        assert is_grown(before, written), (before, written)
        before = list(written)


def is_grown(before: list[Any], after: list[Any]) -> bool:
    """Whether `after` begins with `before`, whose last message may have got longer."""
    if len(before) < 2:
        return True
    *same, last = before
    if after[: len(same)] != same or len(after) < len(before):
        return False
    grown = after[len(same)]
    return bool(grown == last) or any(
        isinstance(last.get(name), list) and grown[name][: len(last[name])] == last[name]
        for name in ("content", "parts")
    )
