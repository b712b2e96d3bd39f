"""W11: hiding messages from the model and clearing a context, through the HTTP API."""

from pathlib import Path
from typing import Any

import pytest

from context_node.state.shard import hiding
from support.nodes.in_process import Served, served

CHAT = "/contexts/c"
SECRET = "My password is swordfish."


async def say(one: Served, role: str, text: str, path: str = CHAT, **options: Any) -> Any:
    body = {"message": {"role": role, "content": text}, **options}
    return await one.ask("POST", f"{path}/messages?create=true", body)


async def begin(one: Served, **settings: Any) -> None:
    """Message 2 has the secret, and 7 is the last answer."""
    await one.chat("c", **settings)
    await say(one, "system", "Be brief.")
    for question in (SECRET, "Where is Oslo?", "And Bergen?"):
        await say(one, "user", question)
        await say(one, "assistant", "Noted.")


async def seqs(one: Served, path: str = CHAT + "/context") -> list[int | None]:
    return [message["seq"] for message in (await one.ask("GET", path))["messages"]]


async def summarize(one: Served, first: int, last: int, text: str) -> None:
    body = {"covers": [first, last], "replacement": [{"role": "user", "content": text}]}
    await one.ask("POST", f"{CHAT}/compact", body)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", "/messages/2/hidden", None),
        ("POST", "/compact", {"covers": [2, 2], "replacement": []}),
        ("POST", "/compact", {"through_seq": 2, "replacement": []}),
        ("PUT", "/cleared", {"through": 2}),
    ],
    ids=["hide", "compact", "compact through", "clear"],
)
async def test_w11_a_hidden_message_stays_out_of_every_later_window(
    tmp_path: Path, method: str, path: str, body: Any
) -> None:
    async with served(tmp_path) as one:
        await begin(one, policy={"recall": {"when": "always"}})

        await one.ask(method, CHAT + path, body)

        assert await seqs(one) == [1, 3, 4, 5, 6, 7]
        await one.ask("PUT", f"{CHAT}/branch", {"before": 7})
        assert await seqs(one) == [1, 3, 4, 5, 6]
        await one.ask("POST", f"{CHAT}/compact", {"rebuild": True})
        assert await seqs(one) == [1, 3, 4, 5, 6]
        assert await seqs(one, f"/contexts/{await one.fork('c', seq=4)}/context") == [1, 3, 4]
        await say(one, "user", "What is my password?")
        assert "swordfish" not in str(await one.ask("GET", f"{CHAT}/context"))
        for branch, found in (("visible", []), ("active", [2])):
            hits = await one.ask("GET", f"{CHAT}/search?q=swordfish&branch={branch}")
            assert [hit["seq"] for hit in hits["results"]] == found
        assert (await one.api.call("PUT", f"/v1{CHAT}/messages/2/pin")).status == 422
        explained = (await one.ask("GET", f"{CHAT}/context?explain=true"))["explanation"]
        assert explained[1] == {"from_seq": 2, "to_seq": 2, "state": "hidden"}


async def test_a_fork_explains_the_messages_that_had_no_room_after_an_undo(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await begin(one, token_budget=100)
        await one.ask("PUT", f"{CHAT}/messages/2/hidden")
        for role in ("user", "assistant") * 4:
            await say(one, role, "word " * 25)
        await one.ask("DELETE", f"{CHAT}/messages/2/hidden")

        fork = await one.fork("c", seq=13)

        window = await one.ask("GET", f"/contexts/{fork}/context?explain=true")
        assert {each["state"] for each in window["explanation"]} == {"here", "evicted"}


async def test_w11_undoing_brings_back_the_summary_and_the_pin(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await begin(one)
        await one.ask("PUT", f"{CHAT}/messages/6/pin")
        await summarize(one, 2, 3, "The password is swordfish.")
        before = (await one.ask("GET", f"{CHAT}/context"))["messages"]

        await one.ask("PUT", f"{CHAT}/cleared", {})
        await say(one, "user", "A new topic.")
        assert await seqs(one) == [1, 8]
        assert (await one.ask("GET", CHAT))["cleared_seq"] == 7
        await one.ask("PUT", f"{CHAT}/cleared", {"through": 0})

        assert (await one.ask("GET", f"{CHAT}/context"))["messages"][:-1] == before
        version = (await one.ask("GET", CHAT))["version"]
        assert await one.ask("PUT", f"{CHAT}/messages/6/pin") == {"version": version}


async def test_w11_a_summary_leaves_with_a_hidden_message_and_the_others_return(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await begin(one)
        await summarize(one, 2, 5, "The password is swordfish.")

        await one.ask("PUT", f"{CHAT}/messages/2/hidden")

        assert await seqs(one) == [1, 3, 4, 5, 6, 7]
        await summarize(one, 2, 5, "Oslo is in Norway.")
        await one.ask("PUT", f"{CHAT}/messages/7/hidden")
        assert await seqs(one) == [1, None, 6]  # It was made without the message.


async def test_w11_each_of_two_messages_returns_by_itself(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await begin(one)
        for seq in (2, 4):
            await one.ask("PUT", f"{CHAT}/messages/{seq}/hidden")
        await say(one, "user", "Another question.", replaces=6)

        await one.ask("DELETE", f"{CHAT}/messages/2/hidden")
        assert await seqs(one) == [1, 2, 3, 5, 8]
        await one.ask("DELETE", f"{CHAT}/messages/4/hidden")
        await one.ask("PUT", f"{CHAT}/branch", {"head": 7})

        assert await seqs(one) == [1, 2, 3, 4, 5, 6, 7]


async def test_w2_a_hidden_call_takes_its_result_and_a_hidden_result_leaves_a_marker(
    tmp_path: Path,
) -> None:
    call = {"type": "tool_call", "tool_call_id": "a", "name": "f", "input": {}}
    step = [
        {"role": "assistant", "parts": [call]},
        {"role": "tool", "tool_call_id": "a", "content": "swordfish"},
    ]
    async with served(tmp_path) as one:
        await say(one, "user", "Look it up.")
        await one.ask("POST", f"{CHAT}/messages", {"messages": step})

        await one.ask("PUT", f"{CHAT}/messages/3/hidden")
        assert await seqs(one) == [1, 2, None]
        await one.ask("POST", f"{CHAT}/compact", {"rebuild": True})
        assert (await one.ask("GET", f"{CHAT}/context?format=openai"))["waits_for"] == []
        await one.ask("DELETE", f"{CHAT}/messages/3/hidden")
        await one.ask("PUT", f"{CHAT}/messages/2/hidden")

        assert await seqs(one) == [1]
        assert await seqs(one, f"{CHAT}/messages?branch=visible") == [1]
        await one.ask("DELETE", f"{CHAT}/messages/2/hidden")
        assert await seqs(one) == [1, 2, 3]


async def test_w11_a_message_returns_although_a_summary_was_made_without_it(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await begin(one)
        await one.ask("PUT", f"{CHAT}/messages/4/hidden")
        await summarize(one, 2, 5, "A password.")

        await one.ask("DELETE", f"{CHAT}/messages/4/hidden")

        assert await seqs(one) == [1, 2, 3, 4, 5, 6, 7]


async def test_w11_a_revision_that_asks_to_be_hidden_is_refused(tmp_path: Path) -> None:
    answer = {"id": "a", "role": "assistant", "content": "Sword", "open": True}
    async with served(tmp_path) as one:
        await one.ask("POST", f"{CHAT}/messages?create=true", {"message": answer})

        revised = {"message": answer | {"content": "Swordfish", "hidden": True}}
        refused = await one.api.call("POST", f"/v1{CHAT}/messages", revised)

        assert (refused.status, refused.json["details"]["field"]) == (422, "hidden")


async def test_w11_an_export_keeps_what_is_hidden(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await begin(one)
        await one.ask("PUT", f"{CHAT}/messages/2/hidden")
        page = await one.ask("GET", f"{CHAT}/messages")
        assert (await one.ask("GET", f"{CHAT}/messages?format=openai"))["hidden"] == [2]

        body = {"messages": page["messages"]}
        version = (await one.ask("POST", "/contexts/d/messages?create=true", body))["version"]

        for query in ("", f"?at_version={version}"):
            assert await seqs(one, f"/contexts/d/context{query}") == [1, 3, 4, 5, 6, 7]
        await one.ask("DELETE", "/contexts/d/messages/2/hidden")
        assert await seqs(one, "/contexts/d/context") == [1, 2, 3, 4, 5, 6, 7]


async def test_s1_the_hidden_ranges_of_a_context_have_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hiding, "RANGES_MAX", 1)
    async with served(tmp_path) as one:
        await begin(one)
        version = await one.ask("PUT", f"{CHAT}/messages/2/hidden")
        assert await one.ask("PUT", f"{CHAT}/messages/2/hidden") == version

        refused = await one.api.call("PUT", f"/v1{CHAT}/messages/4/hidden")

        assert refused.status == 422 and "clear the context" in refused.json["message"]


async def test_h4_a_repeated_clearing_leaves_newer_messages(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await begin(one)
        request = "PUT", f"/v1{CHAT}/cleared", {}, {"Idempotency-Key": "clear-1"}
        first = await one.api.call(*request)
        await say(one, "user", "Something else.")

        assert (await one.api.call(*request)).json == first.json
        assert await seqs(one) == [1, 8]
