"""Edits, regenerated answers and switches of the branch, through the HTTP API."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import NotShardLeader
from context_node.state.api.errors import Overloaded
from context_node.state.apply import switches
from support.api.http_api import Api, Response
from support.nodes.in_process import http_api

CHAT = "/v1/contexts/c"


@asynccontextmanager
async def chat() -> AsyncIterator[Api]:
    """The context `c` has the messages q1, a1, q2, a2, with their texts as ids."""
    async with http_api() as served:
        for text in ("q1", "a1", "q2", "a2"):
            await say(served, text)
        yield served


def message(text: str, **fields: Any) -> dict[str, Any]:
    role = {"q": "user", "a": "assistant", "s": "system"}[text[0]]
    return {"id": text, "role": role, "content": text, **fields}


async def post(api: Api, body: Any, path: str = CHAT, key: str | None = None) -> Response:
    headers = {"Idempotency-Key": key} if key else None
    return await api.call("POST", f"{path}/messages?create=true", body, headers)


async def say(api: Api, text: str, **options: Any) -> Any:
    response = await post(api, {"message": message(text), **options})
    assert response.status == 201, response.body
    return response.json


async def switch(api: Api, **choice: Any) -> Any:
    response = await api.call("PUT", f"{CHAT}/branch", choice)
    assert response.status == 200, response.body
    return response.json


async def texts(api: Api, path: str, context: str = CHAT) -> list[str]:
    response = await api.get(context + path)
    assert response.status == 200, response.body
    return [each["parts"][0]["text"] for each in response.json["messages"]]


async def test_an_edit_begins_a_branch_that_the_window_and_pages_follow() -> None:
    async with chat() as api:
        before = (await api.get(f"{CHAT}/context")).json

        await say(api, "q2b", replaces="q2")
        await say(api, "a2b")

        page = (await api.get(f"{CHAT}/messages")).json
        assert [each.get("parent") for each in page["messages"]] == [None, None, 2, None]
        assert (page["siblings"], page["head_seq"]) == ({"5": [3, 5]}, 6)
        for path in ("/context", "/messages", "/tail"):
            assert await texts(api, path) == ["q1", "a1", "q2b", "a2b"]
        assert await texts(api, "/messages?branch=all") == ["q1", "a1", "q2", "a2", "q2b", "a2b"]
        assert (await api.get(f"{CHAT}/messages/by-id/a2")).json["seq"] == 4
        assert (await api.get(f"{CHAT}/context?at_version={before['version']}")).json == before
        explained = (await api.get(f"{CHAT}/context?explain=true")).json["explanation"]
        assert explained[1] == {"from_seq": 3, "to_seq": 4, "state": "other_branch"}


async def test_regenerated_answers_are_siblings_and_the_switcher_goes_to_the_newest_leaf() -> None:
    async with chat() as api:
        assert (await switch(api, before="a1"))["head_seq"] == 1
        assert await texts(api, "/context") == ["q1"]
        await say(api, "a1b")

        assert (await api.get(f"{CHAT}/tail?format=openai")).json["siblings"] == {"5": [2, 5]}
        assert (await switch(api, through=2))["head_seq"] == 4
        await say(api, "q3")
        assert await texts(api, "/context") == ["q1", "a1", "q2", "a2", "q3"]
        assert (await api.get(f"{CHAT}/tail")).json["siblings"] == {"2": [2, 5]}


async def test_cursors_and_offsets_count_the_messages_of_the_branch() -> None:
    async with chat() as api:
        await say(api, "q2b", parent="a1")
        await say(api, "a2b")
        await say(api, "q1b", parent=0)
        await switch(api, head="a2b")

        assert await texts(api, "/tail?through=3") == ["q1", "a1", "q2", "a2"]
        assert await texts(api, "/messages?from_seq=-3") == ["a1", "q2b", "a2b"]
        assert await texts(api, "/tail?offset=1&limit=2") == ["a1", "q2b"]
        assert await texts(api, "/messages?before_seq=5&limit=1") == ["a1"]
        assert await texts(api, "/messages?from_seq=4&direction=desc") == ["a1", "q1"]
        page = (await api.get(f"{CHAT}/messages?after_seq=2")).json
        assert (page["previous"], page["next"], page["last_seq"]) == (5, None, 7)


async def test_h4_a_retry_of_an_edit_or_of_a_switch_does_not_switch_again() -> None:
    async with chat() as api:
        first = await say(api, "q2b", replaces="q2")
        keyed = {"Idempotency-Key": "k"}
        await api.call("PUT", f"{CHAT}/branch", {"head": 1}, keyed)
        await switch(api, through="q2")

        assert await say(api, "q2b", replaces="q2") == first
        assert (await api.call("PUT", f"{CHAT}/branch", {"head": 1}, keyed)).json["head_seq"] == 4
        again = await post(api, {"messages": [message(text) for text in ("q1", "a1", "q2b")]})
        assert (again.json["first_seq"], again.json["last_seq"]) == (1, 5)
        assert await texts(api, "/context") == ["q1", "a1", "q2", "a2"]


async def test_a_regenerated_answer_grows_also_after_a_switch() -> None:
    async with chat() as api:

        async def save(text: str) -> Response:
            form = {"id": "new", "role": "assistant", "content": text, "open": True}
            return await post(api, {"message": form, "replaces": "a2"})

        await save("It")
        assert (await save("It is late")).status == 201
        assert await texts(api, "/context") == ["q1", "a1", "q2", "It is late"]
        assert (await api.get(f"{CHAT}/tail")).json["messages"][-1]["parent"] == 3

        await switch(api, head="a2")
        assert (await save("It is late, sorry")).status == 201

        assert await texts(api, "/context") == ["q1", "a1", "q2", "a2"]
        await switch(api, head="new")
        assert await texts(api, "/context") == ["q1", "a1", "q2", "It is late, sorry"]


async def test_an_answer_stays_with_its_question_if_the_user_has_left_that_branch() -> None:
    async with chat() as api:
        version = (await say(api, "q2b", replaces="q2"))["version"]
        await switch(api, through="q2")

        await say(api, "a2b", window_version=version)

        assert await texts(api, "/messages") == ["q1", "a1", "q2b", "a2b"]


async def test_w9_a_branch_has_its_summary_again_and_no_other_branch_has_it() -> None:
    async with chat() as api:
        await say(api, "q2b", replaces="q2")
        await switch(api, through="q2")
        summary = {"replacement": [{"role": "user", "content": "so far"}], "covers": [1, 3]}
        await api.call("POST", f"{CHAT}/compact", summary)

        await switch(api, through="q2b")
        assert await texts(api, "/context") == ["q1", "a1", "q2b"]
        fork = (await api.call("POST", f"{CHAT}/fork", {"seq": 4})).json
        await switch(api, through="q2")

        assert await texts(api, "/context") == ["so far", "a2"]
        past = f"/context?at_version={fork['version']}"
        assert await texts(api, past, f"/v1/contexts/{fork['id']}") == ["so far", "a2"]


async def test_w6_a_summary_in_progress_counts_only_if_both_branches_have_its_messages() -> None:
    async with chat() as api:
        version = (await api.get(CHAT)).json["version"]
        await switch(api, before="q2")
        summary = {"replacement": [{"role": "user", "content": "so far"}], "if_version": version}

        left = await api.call("POST", f"{CHAT}/compact", {**summary, "covers": [1, 3]})
        shared = await api.call("POST", f"{CHAT}/compact", {**summary, "covers": [1, 1]})

        assert (left.error, shared.status) == ("version_conflict", 200)


async def test_a_branch_is_counted_again_for_a_new_tokenizer() -> None:
    async with chat() as api:
        await post(api, {"message": {"role": "user", "content": "Ваш заказ в пути. " * 20}})
        await api.call("PUT", CHAT, {"tokenizer": "cl100k_base"})
        await say(api, "q1b", parent=0)
        await api.call("PUT", CHAT, {"tokenizer": "o200k_base"})

        used = (await switch(api, head=5))["used_tokens"]

        history = (await api.get(f"{CHAT}/messages")).json["messages"]
        assert used == sum(each["token_count"] for each in history)


@pytest.mark.sampled
@pytest.mark.parametrize("size", [1, 3, 100])
async def test_an_export_that_is_appended_again_has_the_same_tree(size: int) -> None:
    async with chat() as api:
        await say(api, "q2b", replaces="q2")
        await say(api, "q1b", parent=0)
        await say(api, "a2b", parent="q2b")
        lines = (await api.get(f"{CHAT}/export")).body.splitlines()
        exported = [msgspec.json.decode(line) for line in lines]

        for start in range(0, len(exported), size):
            for _ in range(2):
                batch = {"messages": exported[start : start + size]}
                assert (await post(api, batch, "/v1/contexts/d", f"k{start}")).status == 201

        copy = (await api.get("/v1/contexts/d/messages?branch=all")).json["messages"]
        assert [each.get("parent") for each in copy] == [None, None, None, None, 2, 0, 5]
        assert await texts(api, "/context", "/v1/contexts/d") == ["q1", "a1", "q2b", "a2b"]
        assert len((await api.get(f"{CHAT}/export?format=openai")).body.splitlines()) == 4


@pytest.mark.parametrize("refusal", [NotShardLeader, Overloaded])
async def test_a_batch_that_stops_between_its_branches_does_not_say_that_nothing_was_done(
    refusal: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes and clients send such a request again, even without a key."""
    propose = Replica.propose

    async def refuse_a_new_branch(replica: Replica, command: Any) -> Any:
        if getattr(command, "parent", None):
            raise refusal("Not now.")
        return await propose(replica, command)

    async with chat() as api:
        await say(api, "a2b", replaces="a2")
        lines = (await api.get(f"{CHAT}/export")).body.splitlines()
        batch, copy = {"messages": [msgspec.json.decode(line) for line in lines]}, "/v1/contexts/d"
        with monkeypatch.context() as patch:
            patch.setattr(Replica, "propose", refuse_a_new_branch)
            assert (await post(api, batch, copy, "k")).error == "outcome_unknown"

        assert (await post(api, batch, copy, "k")).status == 201
        assert await texts(api, "/messages?branch=all", copy) == ["q1", "a1", "q2", "a2", "a2b"]


async def test_the_copy_of_one_branch_is_a_plain_history() -> None:
    async with chat() as api:
        await say(api, "q2b", replaces="q2")
        await say(api, "a2b")
        await say(api, "a2c", replaces="a2b")
        branch = (await api.get(f"{CHAT}/messages")).json["messages"]

        await post(api, {"messages": branch[:3]}, "/v1/contexts/d")
        await post(api, {"message": branch[3]}, "/v1/contexts/d")

        assert await texts(api, "/context", "/v1/contexts/d") == ["q1", "a1", "q2b", "a2c"]
        assert (await api.get("/v1/contexts/d/messages")).json["siblings"] == {}


async def test_wrong_requests_say_why_and_change_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with chat() as api:
        await say(api, "q2b", replaces="q2")
        before = (await api.get(CHAT)).json
        monkeypatch.setattr(switches, "BRANCHES_MAX", 1)
        question = {"message": message("q9")}

        for status, method, path, body in (
            (404, "POST", "/messages", {**question, "parent": 6}),
            (404, "POST", "/messages", {**question, "replaces": 0}),
            (404, "POST", "/messages", {**question, "replaces": "q7"}),
            (400, "POST", "/messages", {**question, "parent": 1, "replaces": 2}),
            (409, "POST", "/messages", {**question, "parent": 1, "if_seq": 4}),
            (409, "POST", "/messages", {"message": message("q2", content="?"), "replaces": "q2"}),
            (422, "POST", "/messages", {**question, "parent": 1}),
            (400, "PUT", "/branch", {}),
            (400, "PUT", "/branch", {"head": 1, "before": 2}),
            (404, "PUT", "/branch", {"through": 6}),
            (409, "PUT", "/branch", {"head": 1, "if_version": 1}),
            (422, "PUT", "/messages/3/pin", None),
        ):
            assert (await api.call(method, CHAT + path, body)).status == status, (path, body)

        assert (await api.get(CHAT)).json == before


async def test_a_stream_says_which_messages_stay_also_after_a_reconnection() -> None:
    async with chat() as api:

        def follow(cursor: int) -> Any:
            return api.session.ws_connect(f"{api.server.url}{CHAT}/stream?cursor={cursor}")

        async def frames(socket: Any, count: int) -> list[tuple[str, int | None]]:
            found = [await socket.receive_json(timeout=10) for _ in range(count)]
            return [(each["event"], each.get("seq")) for each in found]

        async with follow(4) as live:
            assert await frames(live, 1) == [("context", None)]
            await say(api, "q2b", replaces="q2")
            assert await frames(live, 3) == [("branch", 2), ("message", 5), ("compaction", None)]
            version = (await switch(api, head=4))["version"]
            event = await live.receive_json(timeout=10)
            assert event["data"] == {"head_seq": 4, "keep_seq": 2, "version": version}
            assert await frames(live, 2) == [("message", 3), ("message", 4)]

        async with follow(5) as late:
            assert await frames(late, 3) == [("branch", 2), ("message", 3), ("message", 4)]
