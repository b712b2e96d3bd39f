"""W12: a window follows the settings of its call, whatever other calls have asked for."""

import asyncio
from pathlib import Path
from random import Random
from typing import Any

import pytest

from context_node.base.security.api_keys import KeyRing, create_key
from context_node.base.security.key_format import Scope
from context_node.http.schema.responses import exported_fields
from context_node.service.windows import refills
from support.nodes.in_process import Served, served

LARGE = {"model": "gpt-5.2", "token_budget": 3_000}
SMALL = {"model": "gpt-4", "token_budget": 500}
PLAIN = {"policy": {"strategy": "last_n"}}
"""It has no list, whose identifiers get upper bounds after a change of the tokenizer or policy."""


def turn(number: int) -> list[dict[str, Any]]:
    """A question and its answer, of about 100 tokens. Every third one calls a tool."""
    words = "The parcel is on its way. " * Random(number).randint(2, 12)
    call = {"id": f"c{number}", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    step = [
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": f"c{number}", "content": f"ORD-{number}77 {words}"},
    ]
    answer = {"role": "assistant", "content": f"{number}: {words}"}
    return [{"role": "user", "content": f"Question {number}?"}, *step * (number % 3 == 0), answer]


async def talk(one: Served, name: str, numbers: range, settings: Any) -> None:
    for number in numbers:
        body = {"messages": turn(number), "settings": settings}
        await one.ask("POST", f"/contexts/{name}/messages?create=true", body)


async def window(one: Served, settings: Any, name: str = "c", query: str = "") -> Any:
    return await one.ask(
        "POST", f"/contexts/{name}/context?format=openai{query}", {"settings": settings}
    )


async def replace(one: Served, first: int, last: int, text: str, name: str = "c") -> None:
    body = {"covers": [first, last], "replacement": [{"role": "user", "content": text}]}
    await one.ask("POST", f"/contexts/{name}/compact", body)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(("before", "during"), [(15, 0), (50, 0), (15, 40), (50, 25)])
@pytest.mark.parametrize(
    ("usual", "other"),
    [
        (LARGE | PLAIN, SMALL | PLAIN),
        (SMALL | PLAIN, LARGE | PLAIN),
        (LARGE, {"token_budget": 600}),
        (LARGE, {"instructions": "Be brief. " * 800}),
        (LARGE | PLAIN, {"policy": {"strategy": "last_n", "config": {"limit": 4}}}),
        (LARGE | PLAIN, {"policy": {"strategy": "skip_parts", "config": {"kinds": ["tool"]}}}),
        (LARGE | PLAIN, {"token_budget": 600} | PLAIN),
    ],
    ids=["smaller", "larger", "budget", "instructions", "limit", "skip_parts", "last_n"],
)
async def test_w12_after_other_settings_a_model_has_the_window_that_it_would_have_had(
    tmp_path: Path, usual: Any, other: Any, before: int, during: int
) -> None:
    async with served(tmp_path) as one:
        await talk(one, "control", range(before + during), usual)
        await talk(one, "c", range(before), usual)
        await window(one, other)
        await talk(one, "c", range(before, before + during), other)

        got, expected = await window(one, usual), await window(one, usual, "control")

        assert got["messages"] == expected["messages"]
        assert got["used_tokens"] == expected["used_tokens"] and "warnings" not in got


@pytest.mark.slow
async def test_w12_a_put_refills_a_chat_that_was_stored_without_a_model(tmp_path: Path) -> None:
    messages = [message for number in range(150) for message in turn(number)]
    async with served(tmp_path) as one:
        await one.ask("POST", "/contexts/c/messages?create=true", {"messages": messages})
        assert len((await window(one, {}))["messages"]) < len(messages)
        larger = await window(one, {}, query="&model=gpt-5.2")
        assert larger["messages"] == messages and larger["token_budget"] == 204_000
        assert len((await window(one, {}))["messages"]) < len(messages)

        await one.ask("PUT", "/contexts/c", {"model": "gpt-5.2"})

        read = await one.ask("GET", "/contexts/c/context?format=openai&explain=true")
        assert read["messages"] == messages
        assert [each["state"] for each in read["explanation"]] == ["here"]


@pytest.mark.slow
async def test_w12_what_was_hidden_cleared_or_replaced_by_hand_stays_so(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        for name, settings in (("c", SMALL), ("control", LARGE)):
            await talk(one, name, range(12), LARGE)
            await replace(one, 7, 8, "Early summary.", name)
            await window(one, settings, name)
            await one.ask("PUT", f"/contexts/{name}/cleared", {"through": 4})
            await one.ask("PUT", f"/contexts/{name}/messages/14/hidden")
            await replace(one, 29, 30, "Late summary." + " More." * 60, name)
            await talk(one, name, range(12, 24), settings)
        assert "Late summary" not in str((await window(one, SMALL))["messages"])

        got = (await window(one, LARGE))["messages"]

        assert got == (await window(one, LARGE, "control"))["messages"]
        assert [each["content"][:14] for each in got if "summary" in str(each)] == [
            "Early summary.",
            "Late summary. ",
        ]


async def test_w12_a_rebuild_is_not_undone(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(12), LARGE)
        await replace(one, 1, 4, "A summary.")
        await window(one, SMALL)
        await one.ask("POST", "/contexts/c/compact", {"rebuild": True})

        got = (await window(one, LARGE))["messages"]

        assert got == [message for number in range(12) for message in turn(number)]


@pytest.mark.slow
async def test_w12_a_summary_by_hand_keeps_no_message_out_of_an_earlier_fork(
    tmp_path: Path,
) -> None:
    messages = [message for number in range(12) for message in turn(number)]
    async with served(tmp_path) as one:
        await talk(one, "c", range(12), SMALL)
        await one.ask("POST", "/contexts/c/compact", {"rebuild": True})
        await talk(one, "c", range(12, 14), SMALL)
        await replace(one, 1, len(messages) + 4, "A summary.")
        fork = await one.ask("POST", "/contexts/c/fork", {"seq": len(messages)})

        assert (await window(one, LARGE, fork["id"]))["messages"] == messages
        own = (await window(one, LARGE))["messages"]
        assert own == [{"role": "user", "content": "A summary."}, *turn(13)]


@pytest.mark.slow
async def test_w4_w12_a_small_change_keeps_the_window_and_many_of_them_refill_it(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(50), LARGE | {"instructions": "Be brief. " * 100})
        first = await window(one, {})

        assert (await window(one, {"token_budget": 3_200}))["version"] == first["version"]
        shorter = await window(one, {"instructions": "Be brief."})
        assert shorter["messages"][1:] == first["messages"][1:]
        for budget in range(3_000, 6_000, 200):
            grown = await window(one, {"token_budget": budget})
        assert len(grown["messages"]) > len(first["messages"])


async def test_w9_w12_a_branch_and_a_fork_of_the_small_time_are_filled_too(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(12), SMALL)
        await talk(one, "c", range(12, 15), LARGE)
        expected = [message for number in range(12) for message in turn(number)]

        fork = await one.fork("c", seq=len(expected))
        await one.ask("PUT", "/contexts/c/branch", {"head": len(expected)})

        assert (await one.ask("GET", "/contexts/c/context?format=openai"))["messages"] == expected
        assert (await window(one, LARGE, fork))["messages"] == expected


@pytest.mark.slow
async def test_w12_a_refill_reads_a_bounded_part_of_a_long_history_and_keeps_the_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(refills, "REACH_TOKENS_MIN", 0)
    first = {"policy": {"strategy": "last_n", "config": {"keep_first": 1}}}
    async with served(tmp_path) as one:
        await talk(one, "c", range(150), SMALL | first)
        histories, seqs = one.node.service.appends.histories, set[int]()
        read = histories.stored_messages

        async def noting(*arguments: Any) -> Any:
            rows = await read(*arguments)
            seqs.update(row.seq for row in rows)
            return rows

        monkeypatch.setattr(histories, "stored_messages", noting)
        got = await window(one, {"token_budget": 2_000}, query="&explain=true")

        assert got["messages"][0] == turn(0)[0] and 1_000 <= got["used_tokens"] <= 2_000
        assert len(seqs) < got["last_seq"] / 2
        assert {each["state"] for each in got["explanation"]} == {"here", "evicted"}


async def test_w12_a_wider_named_policy_warns_until_the_next_append_refills(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.ask("PUT", "/policies/p", {"strategy": "last_n", "config": {"limit": 4}})
        await talk(one, "c", range(10), {"policy": {"ref": "p"}})
        await one.ask("PUT", "/policies/p", {"strategy": "last_n"})
        short = await one.ask("GET", "/contexts/c/context")

        body = {"messages": turn(10), "if_version": short["version"], "window": {}}
        filled = (await one.ask("POST", "/contexts/c/messages", body))["window"]

        assert "may lack older messages" in short["warnings"][0] and "warnings" not in filled
        assert len(filled["messages"]) == filled["last_seq"]


async def test_w12_what_a_call_omits_is_the_contexts_own(tmp_path: Path) -> None:
    tools = [{"type": "function", "function": {"name": "f", "parameters": {}}}]
    title = {**SMALL, **PLAIN, "instructions": "Write a title.", "tools": tools, "retention": "9d"}
    async with served(tmp_path) as one:
        await talk(one, "c", range(1), {"model": "gpt-5.2", "instructions": "Be kind."})
        assert (await window(one, title))["messages"][0]["content"] == "Write a title."
        await one.ask("PUT", "/contexts/c", {"trigger_ratio": 0.9})
        fork = await one.fork("c")

        for name in ("c", fork):
            own = await window(one, {}, name)
            assert own["messages"][0]["content"] == "Be kind." and "tools" not in own
            assert (own["model"], own["token_budget"]) == ("gpt-5.2", 204_000)
            context = await one.ask("GET", f"/contexts/{name}")
            assert (context["policy"]["strategy"], context["trigger_ratio"]) == ("auto", 0.9)
            assert context["retention"] == "9d"


async def test_w12_a_budget_for_a_large_model_does_not_overflow_a_small_one(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(1), {"model": "gpt-5.2", "token_budget": 50_000})

        assert (await window(one, {"model": "gpt-4"}))["token_budget"] == 6_144
        assert (await window(one, {"model": "gpt-4o"}))["token_budget"] == 50_000


async def test_w12_a_hash_stands_for_settings_only_while_they_are_in_force(tmp_path: Path) -> None:
    async with served(tmp_path) as one:

        async def step(**settings: Any) -> Any:
            body = {"messages": turn(1), "window": {}, **settings}
            return await one.api.call("POST", "/v1/contexts/c/messages?create=true", body)

        assert (await step(settings_hash="a")).error == "settings_needed"
        await step(settings_hash="a", settings={"instructions": "English"})
        assert (await step(settings_hash="a")).json["window"]["instructions"] == "English"
        await one.ask("PUT", "/contexts/c", {"instructions": "German"})

        assert (await step(settings_hash="a")).error == "settings_needed"
        assert (await one.ask("GET", "/contexts/c"))["last_seq"] == 4


async def test_h4_w12_conditions_and_retries_see_through_a_change_of_settings(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(12), LARGE)
        version = (await window(one, SMALL))["version"]
        body = {"messages": turn(12), "settings": LARGE, "if_version": version, "window": {}}

        async def step(key: str) -> Any:
            headers = {"Idempotency-Key": key}
            return await one.api.call("POST", "/v1/contexts/c/messages", body, headers)

        first = (await step("k")).json
        await window(one, SMALL)
        again = (await step("k")).json

        assert first["seq"] == again["seq"] and again["window"]["token_budget"] == 3_000
        assert (await step("other")).error == "version_conflict"


@pytest.mark.slow
async def test_w12_parallel_steps_each_get_the_window_for_their_settings(tmp_path: Path) -> None:
    workers = [LARGE | {"instructions": "English"}, SMALL | {"instructions": "German"}]
    async with served(tmp_path) as one:
        await talk(one, "c", range(10), LARGE)
        bodies = [{"messages": turn(1), "settings": each, "window": {}} for each in workers * 6]

        steps = await asyncio.gather(*[one.ask("POST", "/contexts/c/messages", b) for b in bodies])

        for settings, step in zip(workers * 6, steps, strict=True):
            assert {name: step["window"][name] for name in settings} == settings
            is_whole = len(step["window"]["messages"]) == step["window"]["last_seq"]
            assert is_whole == (settings is workers[0])


async def test_w12_slightly_less_room_for_one_call_does_not_trim_the_window_for_good(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(20), LARGE)
        usual = LARGE | {"token_budget": (await window(one, LARGE))["used_tokens"] + 20}
        before = await window(one, usual)

        trimmed = await window(one, usual | {"instructions": "Write a title. " * 20})

        assert len(trimmed["messages"]) < len(before["messages"])
        assert (await window(one, usual))["messages"] == before["messages"]


async def test_w12_a_rebuild_for_a_small_model_leaves_no_cut_for_a_large_one(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(3), LARGE)
        question, call, result, _ = turn(3)
        long = [question, call, result | {"content": "On its way. " * 300}]
        await one.ask("POST", "/contexts/c/messages", {"messages": long})
        before = await window(one, LARGE)
        assert (await window(one, SMALL))["messages"][-1] != before["messages"][-1]

        await one.ask("POST", "/contexts/c/compact", {"rebuild": True})

        assert (await window(one, LARGE))["messages"] == before["messages"]


@pytest.mark.sampled
@pytest.mark.parametrize("other", [SMALL, {"instructions": "Write a title. " * 100}])
async def test_w12_a_model_keeps_what_its_bills_have_taught(tmp_path: Path, other: Any) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(3), LARGE)
        counted = (await window(one, LARGE))["used_tokens"]
        for _ in range(3):
            await window(one, LARGE)
            await one.ask("POST", "/contexts/c/usage", {"usage": {"input_tokens": counted + 400}})
            await window(one, other)

        assert (await window(one, LARGE))["used_tokens"] == counted + 400


async def test_w12_a_hash_does_not_stand_for_the_model_of_a_read(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(2), {"model": "gpt-4"})

        async def budget(query: str) -> Any:
            path = f"/v1/contexts/c/context?format=openai{query}"
            response = await one.api.call("POST", path, {"settings_hash": "h"})
            if response.status == 409:
                body = {"settings_hash": "h", "settings": {"model": "gpt-4"}}
                return (await one.api.call("POST", path, body)).json["token_budget"], "sent"
            return response.json["token_budget"]

        larger = "&model=gpt-5.2"
        assert [await budget(query) for query in ("", "", larger, larger, "")] == [
            *((6_144, "sent"), 6_144),
            *((204_000, "sent"), 204_000),
            (6_144, "sent"),
        ]


async def test_w12_a_put_and_an_export_are_about_the_contexts_own_settings(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await talk(one, "c", range(2), {"model": "gpt-5.2", "instructions": "Help."})
        exported = exported_fields(await one.ask("GET", "/contexts/c"))
        assert "token_budget" not in exported  # An import would make it a limit for all models.
        await window(one, SMALL | {"instructions": "Write a title."})

        assert exported_fields(await one.ask("GET", "/contexts/c")) == exported
        assert (await one.ask("PUT", "/contexts/c", {"metadata": {}}))["model"] == "gpt-4"
        put = await one.ask("PUT", "/contexts/c", {"instructions": "Help. " * 1_000})
        assert (put["model"], put["token_budget"]) == ("gpt-5.2", 204_000)


async def test_w12_a_budget_without_a_model_does_not_overflow_a_small_one(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.ask("PUT", "/contexts/c", {"token_budget": 100_000})
        assert (await window(one, {"model": "gpt-4"}))["token_budget"] == 6_144


async def test_s5_settings_revive_no_context_and_need_the_scope_write(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    writer, reader = (
        {"Authorization": f"Bearer {create_key(keys, name, scopes=scopes).plain}"}
        for name, scopes in (("w", (Scope.READ, Scope.WRITE)), ("r", (Scope.READ,)))
    )
    async with served(tmp_path / "node", keyring=KeyRing(keys)) as one:

        async def post(path: str, settings: Any, key: Any, **more: Any) -> Any:
            body = {"settings": settings, **more}
            return await one.api.call("POST", f"/v1/contexts/c{path}", body, key)

        assert (await post("/context", SMALL, writer)).error == "context_not_found"
        assert (await post("/messages", SMALL, writer, messages=turn(1))).status == 404
        await post("/messages?create=true", LARGE, writer, messages=turn(1))
        assert (await post("/context", LARGE, reader)).status == 200
        assert (await post("/context", SMALL, reader)).error == "forbidden"
        await one.api.call("DELETE", "/v1/contexts/c", headers=writer)
        assert (await post("/context", LARGE, writer)).status == 200
        assert (await post("/context", SMALL, writer)).error == "context_tombstoned"
        refused = await post("/messages?create=true", SMALL, writer, messages=turn(1))
        assert refused.error == "context_tombstoned"
