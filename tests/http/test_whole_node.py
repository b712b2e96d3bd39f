"""The HTTP API of a real node, from the socket to the disk."""

import asyncio
from pathlib import Path

import aiohttp
import msgspec
import pytest

from context_node.http.schema import responses
from context_node.state.api.views import ContextView
from support.api.http_api import appended, text
from support.nodes.in_process import node_api

SSE = {"Accept": "text/event-stream"}


async def test_h1_history_and_window_survive_a_restart_byte_for_byte(
    tmp_path: Path,
) -> None:
    """H1, W5."""
    paths = (
        "/v1/contexts/c1",
        "/v1/contexts/c1/messages?limit=1000",
        "/v1/contexts/c1/context",
        "/v1/contexts/c1/export",
        "/v1/contexts",
    )
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/contexts/c1", {"token_budget": 200, "metadata": {"team": "a"}})
        await appended(api, "c1", 120)
        before = [(await api.get(path)).body for path in paths]
    async with node_api(tmp_path) as api:
        assert [(await api.get(path)).body for path in paths] == before


async def test_h4_a_retry_with_the_same_key_or_id_returns_the_first_response(
    tmp_path: Path,
) -> None:
    """H4, also after a restart. The same key with different content is rejected."""
    keyed = {"Idempotency-Key": "k-1"}
    path = "/v1/contexts/c1/messages?create=true"
    async with node_api(tmp_path) as api:
        first = await api.call("POST", path, {"message": text("once")}, keyed)
        with_id = await api.call("POST", path, {"message": text("twice", id="m-2")})
        made = await api.call("POST", "/v1/contexts", {"token_budget": 100}, keyed)
        assert (first.status, with_id.status, made.status) == (201, 201, 201)
    async with node_api(tmp_path) as api:
        assert (await api.call("POST", path, {"message": text("once")}, keyed)).body == first.body
        assert (
            await api.call("POST", path, {"message": text("twice", id="m-2")})
        ).body == with_id.body
        again = await api.call("POST", "/v1/contexts", {"token_budget": 100}, keyed)
        assert again.json["id"] == made.json["id"]
        other = await api.call("POST", path, {"message": text("other")}, keyed)
        assert (other.status, other.error) == (409, "idempotency_conflict")
        other = await api.call("POST", path, {"message": text("other", id="m-2")})
        assert (other.status, other.error) == (409, "idempotency_conflict")
        assert (await api.get("/v1/contexts/c1")).json["last_seq"] == 2


@pytest.mark.slow
async def test_a_stream_has_each_message_once_while_new_ones_arrive(tmp_path: Path) -> None:
    """The transition from replay to live events loses, repeats and reorders nothing."""
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 250)

        async def follow(cursor: int) -> list[int]:
            seen = []
            async with api.session.ws_connect(
                f"{api.server.url}/v1/contexts/c1/stream?cursor={cursor}"
            ) as socket:
                while not seen or seen[-1] < 400:
                    frame = msgspec.json.decode(await socket.receive_str())
                    if frame["event"] == "message":
                        assert frame["data"]["seq"] == frame["seq"]
                        seen.append(frame["seq"])
            return seen

        followers = [asyncio.create_task(follow(cursor)) for cursor in (0, 100, 249)]
        for _ in range(15):
            await appended(api, "c1", 10)
        assert [await one for one in followers] == [
            list(range(cursor + 1, 401)) for cursor in (0, 100, 249)
        ]


async def test_a_purge_ends_streams_and_frees_the_id(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 2)
        async with api.session.ws_connect(
            f"{api.server.url}/v1/contexts/c1/stream?cursor=2"
        ) as socket:
            assert msgspec.json.decode(await socket.receive_str())["event"] == "context"
            assert (await api.call("DELETE", "/v1/contexts/c1?purge=true")).status == 204
            assert msgspec.json.decode(await socket.receive_str())["event"] == "purged"
            assert (await socket.receive()).type is aiohttp.WSMsgType.CLOSE
        assert (await api.get("/v1/contexts/c1/messages")).status == 404
        await appended(api, "c1", 1)
        assert (await api.get("/v1/contexts/c1")).json["last_seq"] == 1
        assert (await api.get("/v1/contexts/c1/stream?cursor=2", SSE)).error == "cursor_ahead"


@pytest.mark.slow
async def test_lists_contain_each_context_of_all_shards_once(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        names = sorted(f"ctx-{number:03}" for number in range(57))
        for name in names:
            await api.call(
                "PUT",
                f"/v1/contexts/{name}",
                {"metadata": {"odd": int(name[-1]) % 2 == 1, "n": name}},
            )
        for order in ("id", "-updated_at"):
            seen: list[str] = []
            cursor = ""
            while cursor is not None:
                path = f"/v1/contexts?limit=10&order={order}" + (
                    f"&cursor={cursor}" if cursor else ""
                )
                page = (await api.get(path)).json
                seen += [one["id"] for one in page["contexts"]]
                cursor = page["next_cursor"]
            assert (len(seen), sorted(seen)) == (57, names)
        found = (await api.get("/v1/contexts?metadata.n=ctx-007&metadata.odd=true")).json[
            "contexts"
        ]
        assert [one["id"] for one in found] == ["ctx-007"]
        for bad in ("x", "%00", "A" * 4000):
            assert (await api.get(f"/v1/contexts?cursor={bad}")).status == 400


async def test_a_deleted_context_rejects_writes_until_a_put_restores_it(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 1)
        for _ in range(2):
            assert (await api.call("DELETE", "/v1/contexts/c1")).status == 204
        for method, path, body in (
            ("POST", "/v1/contexts/c1/messages", {"message": text("no")}),
            ("PATCH", "/v1/contexts/c1/metadata", {"metadata": {"a": 1}}),
            ("POST", "/v1/contexts/c1/compact", {"replacement": [text("x")]}),
            ("PUT", "/v1/contexts/c1/messages/1/pin", None),
        ):
            refused = await api.call(method, path, body)
            assert (refused.status, refused.error) == (409, "context_tombstoned"), path
        assert len((await api.get("/v1/contexts/c1/messages")).json["messages"]) == 1
        assert (await api.call("PUT", "/v1/contexts/c1", {})).json["status"] == "active"
        assert (await api.call("DELETE", "/v1/contexts/nope")).status == 404


@pytest.mark.slow
async def test_s1_rejected_requests_change_nothing(tmp_path: Path) -> None:
    """S1: after each kind of rejection, all reads return the same bytes as before, and the node
    still serves."""
    paths = (
        "/v1/contexts/c1",
        "/v1/contexts/c1/messages",
        "/v1/contexts/c1/context",
        "/v1/contexts?status=any",
        "/v1/policies",
    )
    post, put = ("POST", "/v1/contexts/c1/messages"), ("PUT", "/v1/contexts/c1")
    compact, patch = ("POST", "/v1/contexts/c1/compact"), ("PATCH", "/v1/contexts/c1/metadata")
    ok = msgspec.json.encode({"message": text("x")})
    part = b'{"message":{"role":"user","parts":[{"type":"x","v":%b}]}}'
    attempts: list[tuple[tuple[str, str], bytes]] = [
        *((post, part % value) for value in (b"NaN", b'"\xff"', b"9" * 30, b"[" * 100_000)),
        *(
            (post, data)
            for data in (
                b"",
                b"{",
                b"[]",
                b"null",
                ok[:-1],
                ok + b"]",
                b'{"message":{}}',
                b'{"messages":[]}',
            )
        ),
        (post, msgspec.json.encode({"message": text("x"), "if_version": 99})),
        (post, msgspec.json.encode({"message": text("x"), "if_seq": 0})),
        (post, msgspec.json.encode({"messages": [text("x", id="a"), text("y", id="a")]})),
        (post, msgspec.json.encode({"messages": [text("x"), text("known but other", id="m1")]})),
        (post, msgspec.json.encode({"message": text("x" * (1 << 20))})),
        (post, b" " * (9 << 20)),
        (post, msgspec.json.encode({"messages": [text("x")] * 1001})),
        (put, msgspec.json.encode({"token_budget": 10**7 + 1})),
        (put, msgspec.json.encode({"trigger_ratio": 0.8, "target_ratio": 0.9})),
        (put, msgspec.json.encode({"metadata": {"a": "x" * 20_000}})),
        (put, msgspec.json.encode({"policy": {"ref": "nope"}})),
        (patch, msgspec.json.encode({"metadata": {"b": "x" * 16_380}})),
        (compact, msgspec.json.encode({"replacement": [text("x")], "covers": [1, 99]})),
        (compact, msgspec.json.encode({"replacement": [text("x " * 50_000)]})),
        (compact, msgspec.json.encode({"replacement": []})),
        (("PUT", "/v1/contexts/c1/messages/99/pin"), b""),
        (("DELETE", "/v1/contexts/" + "a" * 5000), b""),
        (("PUT", "/v1/policies/p"), b'{"strategy":"nope"}'),
    ]
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/contexts/c1", {"metadata": {"a": "x" * 100}})
        await api.call(
            "POST", "/v1/contexts/c1/messages", {"messages": [text("one", id="m1"), text("two")]}
        )
        before = [(await api.get(path)).body for path in paths]
        for (method, path), data in attempts:
            response = await api.call(
                method, path, data=data, headers={"Content-Type": "application/json"}
            )
            assert 400 <= response.status < 500, (path, data[:80], response.status)
            assert response.error
            assert [(await api.get(path)).body for path in paths] == before, (path, data[:80])
        assert (
            await api.call("POST", "/v1/contexts/c1/messages", {"message": text("three")})
        ).json["seq"] == 3


async def test_responses_match_the_documented_types(tmp_path: Path) -> None:
    """The responses include a window with a summary, a marker and a call without a result."""
    call = {"type": "tool_call", "tool_call_id": "t", "name": "f", "input": {}}
    async with node_api(tmp_path) as api:
        await api.call(
            "PUT",
            "/v1/policies/p1",
            {"strategy": "last_n", "config": {"clear_tool_results": {"keep_last": 1}}},
        )
        await api.call("PUT", "/v1/contexts/c1", {"policy": {"ref": "p1"}, "metadata": {"a": None}})
        await appended(api, "c1", 3)
        await api.call(
            "POST", "/v1/contexts/c1/messages", {"message": {"role": "assistant", "parts": [call]}}
        )
        await appended(api, "c1", 2)
        await api.call(
            "POST", "/v1/contexts/c1/messages", {"message": text("mine", id="m", pinned=True)}
        )
        rewritten = await api.call(
            "POST", "/v1/contexts/c1/compact", {"replacement": [text("sum")], "covers": [1, 2]}
        )
        assert rewritten.status == 200, rewritten.json
        for path, shape in (
            ("/v1/contexts/c1/context", responses.WindowResponse),
            ("/v1/contexts/c1/context?budget_tokens=1", responses.WindowResponse),
            ("/v1/contexts/c1/messages", responses.MessagesResponse),
            ("/v1/contexts/c1", ContextView),
            ("/v1/contexts", responses.ContextsResponse),
            ("/v1/policies", responses.PoliciesResponse),
        ):
            msgspec.json.decode((await api.get(path)).body, type=shape)
        window = (await api.get("/v1/contexts/c1/context")).json
        assert [one["seq"] for one in window["messages"]] == [None, 3, 4, None, 5, 6, 7]
        floor = (await api.get("/v1/contexts/c1/context?budget_tokens=1")).json
        assert floor["over_budget"] and floor["over_budget_reason"]


async def test_a_policy_is_tried_on_a_stored_or_given_conversation(tmp_path: Path) -> None:
    path = "/v1/policies/preview"
    messages = [{"role": "user", "content": f"Question {number}"} for number in range(30)]
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/policies/short", {"strategy": "last_n", "config": {"limit": 4}})
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"messages": messages})
        before = (await api.get("/v1/contexts/c1")).json
        asked = {"policy": {"ref": "short"}, "include_window": True}
        stored = await api.call("POST", path, {"context": "c1", **asked})
        given = await api.call("POST", path, {"messages": messages, **asked})
        assert (stored.status, given.status) == (200, 200)
        assert (await api.get("/v1/contexts/c1")).json == before
        assert stored.json["before"]["leaves"] == []
        assert stored.json["before"]["window"]["used_tokens"] == before["used_tokens"]
        [[first, last]] = stored.json["after"]["leaves"]
        shown = [message["seq"] for message in stored.json["after"]["window"]["messages"]]
        assert (first, [*range(last + 1, 31)]) == (1, shown)
        for name in ("used_tokens", "leaves", "summarized", "rewrites", "stable_share"):
            assert given.json["after"][name] == stored.json["after"][name]
        later = {"strategy": "webhook", "config": {"url": "https://example.com"}}
        await api.call("PUT", "/v1/policies/later", later)
        asked = {"context": "c1", "policy": {"ref": "later"}, "token_budget": 100}
        tried = (await api.call("POST", path, asked)).json["after"]
        assert tried["summarized"] == tried["leaves"] != []

        for body, status in (
            ({}, 400),
            ({"context": "c1", "messages": messages}, 400),
            ({"context": "none"}, 404),
            ({"context": "c1", "policy": {"ref": "none"}}, 404),
            ({"context": "c1", "policy": {"strategy": "none"}}, 422),
        ):
            assert (await api.call("POST", path, body)).status == status
