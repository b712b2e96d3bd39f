"""`instructions` and `tools` are settings of a context or a policy, and come with each window."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from context_node.service import policies
from context_windows import tokens
from support.api.http_api import Api, appended
from support.nodes.in_process import node_api

PATH = "/v1/contexts/c"
ORDER = {"type": "object", "properties": {"order": {"type": "string"}}, "required": ["order"]}
TOOLS = [{"name": "track", "description": "Say where an order is.", "input_schema": ORDER}]
BRIEF, RUSSIAN = "Be brief.", "Отвечай коротко и вежливо, как сотрудник магазина."
CLAUDE = "claude-sonnet-5-5"


async def put(api: Api, path: str = PATH, **fields: Any) -> Any:
    response = await api.call("PUT", path, fields)
    assert response.status in (200, 201), response.body
    return response.json


async def put_policy(api: Api, **fields: Any) -> Any:
    return await put(api, "/v1/policies/shop", strategy="last_n", **fields)


async def window(api: Api, query: str = "", path: str = PATH) -> Any:
    response = await api.get(f"{path}/context?{query}")
    assert response.status == 200, response.body
    return response.json


async def think(api: Api) -> None:
    """Append a question, and an answer of Claude with signed thinking."""
    await api.append("c")
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    answer = {"role": "assistant", "content": [thinking, {"type": "text", "text": "Hi."}]}
    assert (await api.call("POST", f"{PATH}/messages", {"message": answer})).status == 201


async def thoughts(api: Api) -> int:
    return str((await window(api, "format=anthropic"))["messages"]).count("signature")


async def test_they_come_where_each_sdk_takes_them(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await put(api, instructions=BRIEF, tools=TOOLS)
        await api.append("c")
        parts = await window(api)
        assert (parts["instructions"], parts["tools"], len(parts["messages"])) == (BRIEF, TOOLS, 1)
        chat = await window(api, "format=openai")
        assert chat["messages"][0] == {"role": "system", "content": BRIEF}
        assert chat["tools"][0]["function"]["parameters"] == ORDER and "instructions" not in chat
        responses = await window(api, "format=openai-responses")
        assert (responses["instructions"], len(responses["input"])) == (BRIEF, 1)
        claude = await window(api, "format=anthropic&cache_marks=false")
        assert (claude["system"], claude["tools"]) == ([{"type": "text", "text": BRIEF}], TOOLS)
        marked = await window(api, "format=anthropic")
        assert marked["system"] == [{**claude["system"][0], "cache_control": {"type": "ephemeral"}}]
        gemini = await window(api, "format=gemini")
        assert gemini["system_instruction"] == {"parts": [{"text": BRIEF}]}


async def test_w1_they_take_their_room_at_once_and_the_oldest_messages_leave(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        await put(api, token_budget=1_000, policy={"strategy": "last_n"})
        await appended(api, "c", 100)
        context = await put(api, instructions="word " * 400, tools=TOOLS)
        now = await window(api)
        seqs = [message["seq"] for message in now["messages"]]
        assert seqs[0] > 1 and seqs == list(range(seqs[0], 101))
        messages = sum(message["token_count"] for message in now["messages"])
        assert now["instructions_tokens"] > 400 and now["tools_tokens"] > 20
        assert now["instructions_tokens"] + now["tools_tokens"] + messages == now["used_tokens"]
        assert context["used_tokens"] == now["used_tokens"] <= 1_000
        assert (await window(api, "budget_tokens=650"))["used_tokens"] <= 650
        tiny = await window(api, "budget_tokens=100")
        assert tiny["over_budget_reason"] == "instructions_and_tools"

        context = await put(api, instructions=None)
        assert "instructions" not in context and context["tools"] == TOOLS
        assert messages + now["tools_tokens"] < context["used_tokens"] <= 1_000, "W12"


async def test_settings_that_leave_no_room_are_refused(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        long = {"instructions": "word " * 400}
        await put(api, token_budget=1_000, **long)
        for path, body in (
            (PATH, {"token_budget": 400}),
            (PATH, {"instructions": "word " * 1_000}),
            ("/v1/contexts/new", {"token_budget": 400, **long}),
            ("/v1/policies/shop", {"strategy": "last_n", "token_budget": 400, **long}),
        ):
            response = await api.call("PUT", path, body)
            assert (response.status, response.field) == (422, "instructions")
            assert "leave no room" in response.json["message"]
        assert (await api.get("/v1/contexts/new")).status == 404
        assert (await api.get(PATH)).json["token_budget"] == 1_000


@pytest.mark.sampled
@pytest.mark.parametrize("of_policy", [False, True])
async def test_w4_a_change_is_a_rewrite_and_the_same_values_are_none(
    tmp_path: Path, of_policy: bool
) -> None:
    async with node_api(tmp_path) as api:
        change = put_policy if of_policy else put
        await put_policy(api)
        await put(api, model=CLAUDE, policy={"ref": "shop"})
        await change(api, instructions=BRIEF, tools=TOOLS)
        await think(api)
        await think(api)
        before = await api.get(f"{PATH}/context")
        await change(api, instructions=BRIEF, tools=TOOLS)
        known = {"If-None-Match": before.headers["ETag"]}
        assert (await api.get(f"{PATH}/context", known)).status == 304
        assert await thoughts(api) == 2

        await change(api, instructions="Be quick.", tools=TOOLS)  # as many tokens
        after = (await api.get(f"{PATH}/context", known)).json
        assert (after["instructions"], after["stable_through_seq"]) == ("Be quick.", 4)
        assert after["prefix_hash"] != before.json["prefix_hash"]
        assert await thoughts(api) == 0
        await think(api)
        assert await thoughts(api) == 1
        assert "instructions" not in await window(api, f"at_version={before.json['version']}")
        version = (await window(api))["version"]
        assert (await window(api, f"at_version={version}"))["instructions"] == "Be quick."


@pytest.mark.slow
async def test_a_policy_reaches_contexts_of_each_tokenizer_unless_they_have_their_own(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path, shards=1) as api:
        await put_policy(api, default=True)
        await put(api, model="gpt-4-turbo")
        await put(api, "/v1/contexts/own", instructions=BRIEF)
        await put(api, "/v1/contexts/none", tools=[])
        assert (await put_policy(api, default=True, instructions=RUSSIAN, tools=TOOLS))["tools"]
        created = "/v1/contexts/new/messages?create=true&model=mistral-large"
        await api.call("POST", created, {"message": {"role": "user", "content": "Hi"}})
    async with node_api(tmp_path, shards=1) as api:
        for name, text, tools in (
            ("c", RUSSIAN, TOOLS),
            ("new", RUSSIAN, TOOLS),
            ("own", BRIEF, TOOLS),
            ("none", RUSSIAN, []),
        ):
            now = await window(api, path=f"/v1/contexts/{name}")
            assert (now["instructions"], now["tools"]) == (text, tools)
            assert now["instructions_tokens"] == 4 + tokens.count_text(now["tokenizer"], text)
        await put(api, "/v1/contexts/own", instructions=None)
        assert (await window(api, path="/v1/contexts/own"))["instructions"] == RUSSIAN


async def test_another_model_counts_them_again_also_among_other_changes(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await put(api, model="gpt-4o", instructions=BRIEF)
        await asyncio.gather(
            put(api, model="gpt-4-turbo"), put(api, instructions=RUSSIAN), put(api, tools=TOOLS)
        )
        now = await window(api)
        assert now["instructions_tokens"] == 4 + tokens.count_text("cl100k_base", RUSSIAN)
        assert (await put(api, model=CLAUDE))["tools_tokens"] > now["tools_tokens"] + 400


async def test_tools_that_were_reported_as_usage_do_not_count_twice(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        size = (await put(api, "/v1/contexts/other", tools=TOOLS))["tools_tokens"]
        await api.append("c")
        billed = (await window(api))["used_tokens"] + size
        for has_setting in (False, True):
            for _ in range(3):
                await api.call("POST", f"{PATH}/usage", {"usage": {"input_tokens": billed}})
            assert (await window(api))["used_tokens"] == billed, has_setting
            assert (await put(api, tools=TOOLS))["used_tokens"] == billed


async def test_a_fork_keeps_them_after_its_source_is_purged(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await put(api, instructions=BRIEF, tools=TOOLS)
        await api.append("c")
        before = await window(api)
        path = f"/v1/contexts/{(await api.call('POST', f'{PATH}/fork', {})).json['id']}"
        await api.call("DELETE", f"{PATH}?purge=true")
    async with node_api(tmp_path) as api:
        after = await window(api, path=path)
        assert all(after[name] == before[name] for name in ("instructions", "tools", "used_tokens"))
        assert "tools" not in await put(api)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({"tools": [{"type": "function", "function": {}}]}, "tools[0] needs a `name`"),
        ({"tools": [*TOOLS, {"description": "x"}]}, "tools[1] needs a `name`"),
        ({"tools": TOOLS * 2}, "Two tools have the name 'track'"),
        ({"tools": {"track": {}}}, "needs `inputSchema`"),
        ({"instructions": [{"type": "image"}]}, "must be a text block"),
    ],
)
async def test_what_cannot_be_read_is_refused(tmp_path: Path, body: Any, words: str) -> None:
    async with node_api(tmp_path, shards=1) as api:
        response = await api.call("PUT", PATH, body)
        assert response.status == 400 and words in response.json["message"]


async def test_gemini_may_give_one_tool_in_place_of_a_list(tmp_path: Path) -> None:
    tool = {"function_declarations": [{"name": "track", "parameters": ORDER}]}
    async with node_api(tmp_path) as api:
        await put(api, tools=tool)
        assert (await window(api, "format=gemini"))["tools"] == [tool]
        refused = await api.call("PUT", PATH, {"tools": {"tools": TOOLS}})
        assert refused.status == 400 and "list of tools itself" in refused.json["message"]


async def test_s2_all_policies_together_have_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policies, "POLICIES_BYTES_MAX", 2_500)
    body = {"strategy": "last_n", "instructions": BRIEF * 110}
    async with node_api(tmp_path) as api:
        puts = [api.call("PUT", f"/v1/policies/p{number}", body) for number in range(4)]
        statuses = [response.status for response in await asyncio.gather(*puts)]
        assert sorted(statuses) == [200, 200, 413, 413]

        stored = f"/v1/policies/p{statuses.index(200)}"
        await put(api, stored, **body, token_budget=9_000)
        await put(api, stored, strategy="last_n")
        await put(api, "/v1/policies/another", **body)


async def test_deferred_tools_count_in_the_formats_that_send_them_whole(tmp_path: Path) -> None:
    deferred = [{**TOOLS[0], "name": f"t{number}", "defer_loading": True} for number in range(100)]
    async with node_api(tmp_path) as api:
        await put(api, policy={"strategy": "last_n"}, token_budget=8_000, tools=[*TOOLS, *deferred])
        chat = [{"role": role, "content": "word " * 350} for role in ("user", "assistant") * 9]
        await api.call("POST", f"{PATH}/messages", {"messages": chat})

        async def read(query: str) -> Any:
            return (await api.get(f"{PATH}/context?format={query}")).json

        own = await read("anthropic")
        assert own["tools_tokens"] < 200 and len(own["messages"]) == 18
        for query in ("openai", "openai-responses", "openai&at_version=1", "openai&model=gpt-4"):
            other = await read(query)
            assert other["tools_tokens"] > 2_000 and other["segments"][0]["type"] == "gap"
            assert other["tools_tokens"] < other["used_tokens"] <= other["token_budget"] <= 8_000
        await put(api, token_budget=2_000)
        assert (await read("gemini"))["over_budget_reason"] == "instructions_and_tools"
        assert not (await read("anthropic"))["over_budget"]


ADDITION = {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": TOOLS[0]}}
REMOVAL = {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "track"}}
FUNCTION = {"type": "function", "name": "track", "parameters": ORDER}


async def thirty_turns_after(api: Api, *changes: Any) -> None:
    """Append turns with a change of tools each, and then more than the budget holds."""
    await put(api, token_budget=2_000, policy={"strategy": "last_n"})
    asked, answer = ({"role": role, "content": "word " * 50} for role in ("user", "assistant"))
    chat = [each for change in changes for each in (asked, change, answer)]
    await api.call("POST", f"{PATH}/messages", {"messages": [*chat, *[asked, answer] * 30, asked]})


async def test_additional_tools_outlive_their_turn_until_they_are_unpinned(tmp_path: Path) -> None:
    change = {"type": "additional_tools", "role": "developer", "tools": [FUNCTION]}
    async with node_api(tmp_path) as api:
        await thirty_turns_after(api, change)
        items = (await window(api, "format=openai-responses"))["input"]
        assert items[0] == change and len(items) < 40

        await api.call("DELETE", f"{PATH}/messages/2/pin")
        await thirty_turns_after(api)
        assert change not in (await window(api, "format=openai-responses"))["input"]


async def test_claudes_changes_of_tools_outlive_their_turns_behind_a_user(tmp_path: Path) -> None:
    changes = [{"role": "system", "content": [block]} for block in (ADDITION, REMOVAL)]
    async with node_api(tmp_path) as api:
        await thirty_turns_after(api, *changes)
        for query in ("format=anthropic", f"format=anthropic&model={CLAUDE}"):
            sent = await window(api, query)
            first, *rest = sent["messages"]
            assert (sent["system"], first["role"], rest[:2]) == ("", "user", changes)
            assert rest[2]["role"] == "assistant" and len(rest) < 40

        older = await window(api, "format=anthropic&model=claude-haiku-4-5")
        assert "track" not in str([older["system"], older["messages"]])
        assert [each["seq"] for each in older["omitted"]] == [2, 5]


def deferred_tool(words: int) -> Any:
    return {**TOOLS[0], "name": "big", "description": "word " * words, "defer_loading": True}


REFERENCE = {"type": "tool_reference", "tool_name": "big"}
SEARCH = {"id": "s", "name": "track", "input": {}}
FOUND = {"type": "tool_search_tool_search_result", "tool_references": [REFERENCE]}
LOADS = {
    "the app's search": [
        ("assistant", {"type": "tool_use", **SEARCH}),
        ("user", {"type": "tool_result", "tool_use_id": "s", "content": [REFERENCE]}),
    ],
    "Anthropic's search": [
        ("assistant", {"type": "tool_search_tool_result", "tool_use_id": "s", "content": FOUND})
    ],
    "an addition": [("system", {**ADDITION, "tool": {"type": "tool_reference", "name": "big"}})],
}


async def load_tool(api: Api, way: str = "the app's search") -> Any:
    """Append a question and the messages that load the tool. Returns the window."""
    loading = [{"role": role, "content": [block]} for role, block in LOADS[way]]
    messages = [{"role": "user", "content": "Where is it?"}, *loading]
    await api.call("POST", f"{PATH}/messages", {"messages": messages})
    return await window(api, "format=anthropic")


@pytest.mark.sampled
@pytest.mark.parametrize("way", LOADS)
async def test_a_deferred_tool_counts_once_a_message_loads_it(tmp_path: Path, way: str) -> None:
    async with node_api(tmp_path) as api:
        await put_policy(api, tools=[*TOOLS, deferred_tool(5_000)])
        await put(api, token_budget=3_000, policy={"ref": "shop"})

        loaded = await load_tool(api, way)

        assert 5_000 < loaded["used_tokens"] < 5_400 and loaded["over_budget"]


async def test_a_loaded_tool_follows_the_settings_and_leaves_with_its_turn(tmp_path: Path) -> None:
    async def thousands() -> int:
        return int((await window(api, "format=anthropic"))["used_tokens"]) // 1_000

    async with node_api(tmp_path) as api:
        await put(api, token_budget=9_000)
        await load_tool(api)
        for words in (5_000, 2_000):
            await put(api, tools=[*TOOLS, deferred_tool(words)])
            assert await thousands() == words // 1_000
        await put(api, model="gpt-4", token_budget=2_100)
        assert await thousands() == 2

        await api.append("c")
        assert await thousands() == 0
        await api.call("PUT", f"{PATH}/messages/3/pin")
        assert await thousands() == 2
