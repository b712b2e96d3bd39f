"""Under an earlier release's revision, a model gets the requests that it got from that release.

`tests/releases/test_released_logs.py` checks the same for what replicas store.
"""

from functools import partial
from hashlib import sha256
from random import Random
from typing import Any

import msgspec
import pytest

import context_windows
from context_node.state.shard.commands import Rules
from context_windows.compaction.plan import Plan
from context_windows.compaction.revisions import OLDEST_REVISION, PREVIOUS_REVISION
from support.contexts.window_messages import user
from support.disks.stored_shard import StoredShard

DIGESTS = {4: "49a55ce14c6cdf0b", 5: "9c9eed392bdcd326", 6: "ed47151430cb4873"}
"""By revision. Add a line for a new revision, and never change a released one."""

POLICIES: list[Any] = [
    *("auto", "last_n", "semantic", "manual"),
    {"strategy": "last_n", "config": {"clear_tool_results": True, "keep_first": 1}},
    {"strategy": "skip_parts", "config": {"kinds": ["tool"], "identifiers": True}},
    {"strategy": "auto", "config": {"cache_lifetime_s": 300}},
]


def conversation(seed: int) -> list[dict[str, Any]]:
    """Questions, steps and answers of all sizes, with pauses."""
    draw, messages, minutes = Random(seed).random, list[dict[str, Any]](), 0

    def say(role: str, words_max: int, **more: Any) -> None:
        nonlocal minutes
        minutes += 10 if draw() < 0.05 else 0
        words = (
            f"src/file{int(draw() * 30)}.py" if draw() < 0.1 else "word."
            for _ in range(1 + int(draw() ** 3 * words_max))
        )
        time = f"2026-01-01T{minutes // 60:02}:{minutes % 60:02}:00Z"
        messages.append({"role": role, "content": " ".join(words), "inserted_at": time, **more})

    for turn in range(12):
        say("user", 200)
        for number in range(int(draw() * 5)):
            name = ("read", "run", "TodoWrite")[int(draw() * 2.3)]
            arguments = '{"path": "a.py"}' if name == "read" else "{}"
            call = {"id": f"c{turn}-{number}", "function": {"name": name, "arguments": arguments}}
            say("assistant", 20, tool_calls=[{**call, "type": "function"}])
            say("tool", 900, tool_call_id=call["id"])
        say("assistant", 200)
    return messages


def ui_conversation(seed: int) -> list[dict[str, Any]]:
    """The same conversation as the AI SDK has it, with all steps of an answer in one message."""
    messages: list[dict[str, Any]] = []
    for each in conversation(seed):
        if each["role"] == "tool":
            messages[-1]["parts"][-1]["output"] = each["content"]
            continue
        if each["role"] == "user" or messages[-1]["role"] == "user":
            messages.append({"id": f"m{len(messages)}", "role": each["role"], "parts": []})
        parts = messages[-1]["parts"]
        if each["role"] == "assistant":
            parts.append({"type": "step-start"})
        parts.append({"type": "text", "text": each["content"]})
        for call in each.get("tool_calls", ()):
            named = {"type": f"tool-{call['function']['name']}", "toolCallId": call["id"]}
            parts.append({**named, "state": "output-available", "input": {}})
    return messages


@pytest.mark.filterwarnings("ignore:Only a store can recall")
@pytest.mark.sampled
@pytest.mark.parametrize("revision", range(OLDEST_REVISION, PREVIOUS_REVISION + 1)[::-1])
def test_w5_a_change_of_any_window_needs_a_new_revision(
    revision: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("context_windows.api.settings.Plan", partial(Plan, revision=revision))
    fit = partial(context_windows.fit, cache=context_windows.Cache())
    digest = sha256()
    for messages in map(conversation, range(4)):
        for policy in POLICIES:
            for end in range(5, len(messages), 5):
                window = fit(messages[:end], model="gpt-4o", budget=2_000, policy=policy)
                digest.update(msgspec.json.encode(window.messages))
    for messages in map(ui_conversation, range(4)):
        for end in range(2, len(messages), 2):
            window = fit(messages[:end], model="gpt-4o", budget=800, format="ai-sdk")
            digest.update(msgspec.json.encode(window.messages))
    assert DIGESTS[revision] == digest.hexdigest()[:16], "the change needs a gate"


def test_w5_w22_labels_wait_until_the_upgrade_is_finalized() -> None:
    shard, old = StoredShard(), Rules(compaction_revision=5)
    shard.put()

    def labels() -> list[str | None]:
        shard.restart()
        return [each.get("said_by") for each in shard.window()["messages"]]

    shard.append(user(sender="Ann"), user(sender="Bob"), rules=old)
    assert labels() == [None, None]
    shard.append(user(sender="Bob"))
    assert labels() == ["user (Ann)", "user (Bob)", "user (Bob)"]
    shard.append(user(sender="Ann"), rules=old)  # A new leader has not heard of it yet.
    assert labels()[-1] == "user (Ann)"
