"""The preview of a stored context shows what a PUT of the same settings does."""

from pathlib import Path
from random import Random
from typing import Any

import pytest

from support.api.http_api import Api
from support.machine.effort import examples
from support.nodes.in_process import node_api

Json = dict[str, Any]

TOOLS = [{"name": "find", "description": "Find an order.", "input_schema": {"type": "object"}}]
NAMED: Json = {
    "brief": {"strategy": "last_n", "token_budget": 500, "retention": "30d"},
    "agent": {"strategy": "auto", "instructions": "Be brief.", "tools": TOOLS},
    "mindful": {"strategy": "last_n", "recall": {"when": "always", "scope": "user"}},
    "by-hand": {"strategy": "manual", "trigger_ratio": 0.8},
}
POLICIES = [
    *({"ref": name} for name in NAMED),
    {"strategy": "auto"},
    {"strategy": "last_n"},
    {"strategy": "last_n", "config": {"limit": 6}},
    {"strategy": "last_n", "config": {"clear_tool_results": True}},
    {"strategy": "skip_parts", "config": {"kinds": ["tool_call"]}},
    {"strategy": "auto", "recall": {"when": "always", "scope": "user"}},
]
CALL = {"token_budget": 900, "instructions": "Help with refunds.", "tools": TOOLS}
COUNTERS = {"version", "revision", "updated_at", "tombstoned_at", "own_settings", "warnings"}
FROM_WINDOW = {"used_tokens", "instructions_tokens", "tools_tokens", "model_known"}


async def ok(api: Api, method: str, path: str, body: Any = None) -> Any:
    response = await api.call(method, "/v1" + path, body)
    assert response.status < 300, response.body
    return response.json if response.body else None


def random_settings(random: Random) -> Json:
    choices: Json = {
        "policy": POLICIES,
        "token_budget": [40, 300, 600, 1_000, 5_000],
        "model": ["gpt-5.2", "claude-opus-4-7"],
        "instructions": ["Answer in English.", None],
        "tools": [TOOLS, None],
        "retention": ["7d", "forever", None],
    }
    odds = {"policy": 0.7, "token_budget": 0.7}
    names = [name for name in choices if random.random() < odds.get(name, 0.2)]
    return {name: random.choice(choices[name]) for name in names}


async def random_chat(api: Api, random: Random, id: str) -> None:
    """Make a chat with tools, edits, pins, summaries, turns and calls with their own settings."""
    path = f"/contexts/{id}"
    await ok(api, "PUT", path, {"token_budget": 700, "metadata": {"user": "ann"}})
    await api.call("PUT", "/v1" + path, random_settings(random))
    for turn in range(random.randrange(1, 16)):
        words = f"Order ZX{turn}77A " + "is late and " * random.randrange(30)
        call = {"id": f"c{turn}", "function": {"name": "find", "arguments": "{}"}}
        step = [
            {"role": "assistant", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": f"c{turn}", "content": words * 3},
        ]
        messages = [{"role": "user", "content": words}, *random.choice([[], step])]
        messages.append({"role": "assistant", "content": words})
        last = (await ok(api, "POST", f"{path}/messages", {"messages": messages}))["seq"]
        seq, summary = random.randint(1, last), [{"role": "user", "content": "They talked."}]
        events = [
            ("PUT", f"/messages/{seq}/pin", None),
            ("PUT", f"/messages/{seq}/hidden", None),
            ("DELETE", f"/messages/{seq}", None),
            ("POST", "/messages", {"message": messages[-1], "replaces": last}),
            ("POST", "/compact", {"covers": [seq, last], "replacement": summary}),
            ("POST", "/context", {"settings": random_settings(random)}),
            ("PUT", "/cleared", {"through": seq}),
            ("POST", "/withdraw", {"message": last, "reason": "Not safe."}),
            ("POST", "/usage", {"usage": {"input_tokens": 500}, "used_tokens": 400}),
        ]
        if random.random() < 0.5:  # The node refuses some of them, which is as good.
            method, route, body = random.choice(events)
            await api.call(method, f"/v1{path}{route}", body)
    if random.random() < 0.4:
        await random_turn(api, random, path)
    elif random.random() < 0.3:
        answer = {"id": "open", "role": "assistant", "content": "It is", "open": True}
        await ok(api, "POST", f"{path}/messages", {"message": answer})
    if random.random() < 0.2:
        budget = random.choice([300, 900])
        await ok(api, "PUT", "/policies/brief", NAMED["brief"] | {"token_budget": budget})
    if random.random() < 0.1:
        await ok(api, "DELETE", path)


async def random_turn(api: Api, random: Random, path: str) -> None:
    """Add a turn with passages and settings of its own, which has ended, failed or still runs."""
    question = {"id": "q", "role": "user", "content": "When do I get my money back?"}
    start = {"token": "t", "message": question, "passages": True}
    await ok(api, "POST", f"{path}/turns", start | random.choice([{}, {"settings": CALL}]))
    write = f"{path}/turns/t/messages"
    passages = [{"text": "Refunds take three days.", "title": "Refunds"}]
    await ok(api, "POST", write, {"passages": passages, "window": {"format": "openai"}})
    if ending := random.choice(["completed", "failed", None]):
        answer = {"role": "assistant", "content": "In three days."}
        await ok(api, "POST", write, {"messages": [answer], "ending": ending})


async def read_all(api: Api, id: str) -> tuple[Json, Json, Json]:
    """Return the settings in force with the other fields of a context, its window and history."""
    context = await ok(api, "GET", f"/contexts/{id}")
    window = await ok(api, "GET", f"/contexts/{id}/context")
    name = context["policy"].get("ref")
    policy = await ok(api, "GET", f"/policies/{name}") if name else context["policy"]
    context["recall"] = policy.pop("recall", None)
    context |= {part: window.get(part) for part in ("instructions", "tools")}
    return context, window, await ok(api, "GET", f"/contexts/{id}/messages?branch=all&limit=1000")


@pytest.mark.slow
async def test_w13_a_put_gives_the_previewed_window_and_changes_only_what_was_listed(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        for name, policy in NAMED.items():
            await ok(api, "PUT", f"/policies/{name}", policy)
        for seed in range(examples(200)):
            random, id = Random(seed), f"chat-{seed}"
            await random_chat(api, random, id)
            settings = random_settings(random)
            if "token_budget" not in settings and random.random() < 0.5:
                settings["follow_policy"] = True
            old, old_window, history = before = await read_all(api, id)

            asked = {"context": id, "include_window": True, **settings}
            tried = await api.call("POST", "/v1/policies/preview", asked)
            assert await read_all(api, id) == before, seed
            put = await api.call("PUT", f"/v1/contexts/{id}", settings)

            assert tried.status == put.status, seed
            if put.status != 200:
                assert tried.error == put.error, seed
                continue
            new, new_window, new_history = await read_all(api, id)
            assert tried.json["before"]["window"] == old_window, seed
            assert tried.json["after"]["window"] == new_window, seed
            assert tried.json["after"]["used_tokens"] == new_window["used_tokens"], seed
            assert new_history["messages"] == history["messages"], seed
            listed = {at["name"]: (at["before"], at["after"]) for at in tried.json["changes"]}
            # A restore also reopens the forks, which the change of `status` stands for.
            names = {*old, *new} - COUNTERS - FROM_WINDOW - {"ancestry"}
            changed = {at: (old.get(at), new.get(at)) for at in names if old.get(at) != new.get(at)}
            # An expiry counts from the write, which comes a moment after the preview.
            promised, real = (each.pop("expires_at", (None, None))[1] for each in (listed, changed))
            assert (promised is None, listed) == (real is None, changed), seed


async def test_a_preview_lists_the_retention_that_would_purge_a_chat(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await ok(api, "PUT", "/policies/short", {"strategy": "auto", "retention": "30s"})
        await ok(api, "PUT", "/contexts/c")

        asked = {"context": "c", "policy": {"ref": "short"}}
        policy, expiry = (await ok(api, "POST", "/policies/preview", asked))["changes"]

        assert (policy["name"], expiry["name"], expiry["before"]) == ("policy", "expires_at", None)
        assert "expires_at" not in await ok(api, "GET", "/contexts/c")


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (None, "no"),
        ({"settings": {"token_budget": 900}}, "yes"),
        ({"settings": {"token_budget": 700}, "settings_hash": "h"}, "maybe"),
    ],
)
async def test_a_preview_says_whether_the_next_call_undoes_a_change(
    tmp_path: Path, call: Json | None, expected: str
) -> None:
    async with node_api(tmp_path) as api:
        await ok(api, "PUT", "/contexts/c", {"token_budget": 700})
        if call:
            await ok(api, "POST", "/contexts/c/context", call)

        asked = {"context": "c", "token_budget": 300, "policy": {"strategy": "last_n"}}
        changes = (await ok(api, "POST", "/policies/preview", asked))["changes"]

        found = {change["name"]: change["set_by_calls"] for change in changes}
        assert found == {"policy": "no", "token_budget": expected}


async def test_if_revision_changes_only_the_context_that_was_previewed(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:

        async def put(revision: int, budget: int) -> Any:
            path = f"/v1/contexts/c?if_revision={revision}"
            response = await api.call("PUT", path, {"token_budget": budget})
            return response.json["token_budget"] if response.status == 200 else response.error

        assert await put(0, 100) == "context_not_found"
        await ok(api, "PUT", "/contexts/c")
        revision = (await ok(api, "POST", "/policies/preview", {"context": "c"}))["revision"]
        assert await put(revision, 200) == 200
        assert await put(revision, 300) == "version_conflict"
        await ok(api, "DELETE", "/contexts/c")
        deleted = await ok(api, "GET", "/contexts/c")
        assert await put(deleted["revision"], 400) == "context_tombstoned"
        assert await ok(api, "GET", "/contexts/c") == deleted
