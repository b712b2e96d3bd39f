"""Policies over HTTP, from a real node."""

from pathlib import Path

import pytest

from context_node.service.contexts import previews
from support.nodes.in_process import node_api


async def test_invalid_policies_are_rejected(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        for policy in (
            {"strategy": "magic"},
            {"strategy": "last_n", "config": {"limit": 0}},
            {"strategy": "last_n", "config": {"limt": 3}},
            {"strategy": "last_n", "config": {"limit": "3"}},
            {"strategy": "skip_parts", "config": {"kinds": "x"}},
            {"strategy": "last_n", "config": {"skip_parts": {}}},
            {"strategy": "summarize"},
        ):
            for method, path, body in (
                ("PUT", "/v1/contexts/c1", {"policy": policy}),
                ("PUT", "/v1/policies/p1", policy),
            ):
                refused = await api.call(method, path, body)
                assert refused.status in (400, 422), (policy, refused.json)
                assert refused.error
        assert (await api.call("PUT", "/v1/contexts/c1", {"policy": {"ref": "nope"}})).status in (
            404,
            409,
            422,
        )
        assert (await api.call("PUT", "/v1/contexts/c1", {"tokenizer": "nope"})).status in (
            400,
            422,
        )
        named = await api.call("PUT", "/v1/contexts/c1", {"policy": "agents"})
        assert named.status == 400 and '{"ref": "NAME"}' in named.json["message"]
        assert (await api.get("/v1/contexts/c1")).status == 404, "nothing was created"


async def test_a_replay_that_takes_too_long_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each result without a call is compared with the whole window."""
    path = "/v1/policies/preview"
    call = {"type": "tool_call", "name": "f", "input": {}}
    calls = [{"role": "assistant", "parts": [{**call, "tool_call_id": f"{n}"}]} for n in range(500)]
    result = {"type": "tool_result", "tool_call_id": "none", "output": ""}
    messages = [*calls, *[{"role": "tool", "parts": [result]}] * 500]
    async with node_api(tmp_path) as api:
        with monkeypatch.context() as patch:
            patch.setattr(previews, "REPLAY_S", 0.05)
            refused = await api.call("POST", path, {"messages": messages})
            assert (refused.status, refused.error) == (503, "overloaded")
        assert (await api.call("POST", path, {"messages": calls[:2]})).status == 200


async def test_a_replay_has_only_the_newest_messages_that_fit_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(previews, "REPLAYED_BYTES_MAX", 3_900)
    messages = [{"role": "user", "content": "word " * 200}] * 10
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c/messages?create=true", {"messages": messages})

        preview = (await api.call("POST", "/v1/policies/preview", {"context": "c"})).json

        assert (preview["from_seq"], preview["last_seq"]) == (8, 10)


@pytest.mark.parametrize(("budget", "from_seq"), [(300, 33), (30_000, 1)])
async def test_a_replay_ends_once_it_has_filled_the_budget_several_times(
    tmp_path, monkeypatch, budget, from_seq
):
    monkeypatch.setattr(previews, "SAMPLE_MESSAGES", 8)
    messages = [{"role": "user", "content": "word " * 200}] * 40
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/contexts/c", {"token_budget": budget})
        await api.call("POST", "/v1/contexts/c/messages", {"messages": messages})

        preview = (await api.call("POST", "/v1/policies/preview", {"context": "c"})).json

        assert preview["from_seq"] == from_seq
