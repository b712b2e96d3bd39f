"""The metadata of a message is patched without a change of the window."""

import json
from pathlib import Path
from typing import Any

import pytest

from context_node.state.apply import patched_metadata
from support.api.http_api import Api, appended
from support.nodes.in_process import node_api

PATH = "/v1/contexts/c1"
QUESTION = {"role": "user", "content": "Is it warm?"}


async def patch(api: Api, message: object, metadata: Any, path: str = PATH, **headers: str) -> Any:
    url = f"{path}/messages/{message}/metadata"
    return await api.call("PATCH", url, {"metadata": metadata}, headers)


async def shown(api: Api, path: str = PATH) -> list[dict[str, Any]]:
    return [each["metadata"] for each in (await api.get(f"{path}/messages")).json["messages"]]


async def test_a_patch_is_in_every_read_of_the_history_and_in_no_window(tmp_path: Path) -> None:
    answer = {"id": "a/1", "role": "assistant", "content": "Yes."}
    answer["metadata"] = {"draft": True, "scores": {"a": 1, "b": 2}}
    change = {"draft": None, "scores": {"b": None, "c": 3}, "rating": "down"}
    expected = {"scores": {"a": 1, "c": 3}, "rating": "down"}

    async def untouched(api: Api) -> list[Any]:
        formats = ("parts", "openai", "ai-sdk")
        windows = [await api.get(f"{PATH}/context?format={name}") for name in formats]
        context = (await api.get(PATH)).json
        times = context["version"], context["updated_at"], context["last_message_at"]
        return [*((each.body, each.headers["ETag"]) for each in windows), times]

    async def check(api: Api) -> None:
        assert await untouched(api) == before
        lines = (await api.get(f"{PATH}/export")).body.splitlines()
        read = [
            (await api.get(f"{PATH}/messages?direction=desc")).json["messages"][0],
            (await api.get(f"{PATH}/tail")).json["messages"][1],
            (await api.get(f"{PATH}/messages/by-id/a%2F1")).json,
            (await api.get(f"{PATH}/messages?format=ai-sdk")).json["messages"][1],
            json.loads(lines[1]),
        ]
        assert [each["metadata"] for each in read] == [expected] * len(read)
        page = (await api.get(f"{PATH}/messages?format=openai")).json
        assert page["messages"][0] == QUESTION
        assert (page["seqs"], page["metadata"]) == ([1, 2], {"1": {"seen": 1}, "2": expected})

    async with node_api(tmp_path) as api:
        await api.call("POST", f"{PATH}/messages?create=true", {"messages": [QUESTION, answer]})
        before = await untouched(api)
        await patch(api, 1, {"seen": 1})
        assert (await patch(api, "by-id/a%2F1", change)).json == {"seq": 2, "metadata": expected}
        await check(api)
    async with node_api(tmp_path) as api:
        await check(api)


@pytest.mark.parametrize(
    ("format", "message"),
    [
        ("ai-sdk", {"id": "m", "role": "user", "parts": [{"type": "text", "text": "Hi"}]}),
        ("openai", {"role": "user", "content": "Hi", "name": "Ann"}),
    ],
)
async def test_a_removed_member_is_gone_in_an_export_that_can_be_imported(
    tmp_path: Path, format: str, message: dict[str, Any]
) -> None:
    async with node_api(tmp_path, shards=1) as api:
        body = {"message": {**message, "metadata": {"note": "private"}}}
        await api.call("POST", f"{PATH}/messages?create=true&format={format}", body)
        await patch(api, 1, {"note": None, "rating": "up"})

        line = (await api.get(f"{PATH}/export")).body
        assert b"private" not in line
        await api.call(
            "POST", "/v1/contexts/c2/messages?create=true", {"message": json.loads(line)}
        )
        page = (await api.get(f"/v1/contexts/c2/messages?format={format}")).json
        assert page["messages"] == [{**message, "metadata": {"rating": "up"}}]


async def test_a_fork_begins_with_the_patches_and_then_has_its_own(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        await appended(api, "c1", 3)
        for seq in (1, 3):
            await patch(api, seq, {"before": seq})
    async with node_api(tmp_path, shards=1) as api:
        await patch(api, 2, {"pending": True})
        fork = (await api.call("POST", f"{PATH}/fork", {"seq": 2, "id": "c2"})).headers["Location"]
        await appended(api, "c2", 1)
        await patch(api, 1, {"source": 1})
        await patch(api, 2, {"pending": None, "fork": 1}, fork)

        assert await shown(api) == [{"before": 1, "source": 1}, {"pending": True}, {"before": 3}]
        await api.call("DELETE", f"{PATH}?purge=true")
        assert await shown(api, fork) == [{"before": 1}, {"fork": 1}, {}]
        await appended(api, "c1", 1)
        assert await shown(api) == [{}]


async def test_a_patch_of_a_growing_message_stays_and_is_streamed(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        form = {"id": "m", "role": "assistant", "content": "It", "open": True}
        await api.call("POST", f"{PATH}/messages?create=true", {"message": form})
        async with api.session.ws_connect(f"{api.server.url}{PATH}/stream") as socket:
            assert [(await socket.receive_json())["event"] for _ in "12"] == ["message", "context"]
            await patch(api, 1, {"rating": "up"})
            data = {"seq": 1, "metadata": {"rating": "up"}}
            assert await socket.receive_json() == {"event": "metadata", "data": data}

            last = {**form, "content": "It is.", "open": False, "metadata": {"end": "stop"}}
            await api.call("POST", f"{PATH}/messages", {"message": last})
            grown = (await socket.receive_json())["data"]
        assert await shown(api) == [grown["metadata"]] == [{"end": "stop", "rating": "up"}]


async def test_a_refused_or_repeated_patch_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(patched_metadata, "PATCHED_BYTES_MAX", 20_000)
    key, large = {"Idempotency-Key": "k"}, "x" * 12_000
    async with node_api(tmp_path, shards=1) as api:
        await appended(api, "c1", 2)
        await patch(api, 1, {"a": "first"}, **key)
        await patch(api, 1, {"a": large})

        responses = [
            await patch(api, 1, {"a": "first"}, **key),
            await patch(api, 2, {"a": "first"}, **key),
            await patch(api, 1, {"b": large}),
            await patch(api, 2, {"b": large}),
            await patch(api, 3, {}),
            await patch(api, "by-id/none", {}),
            await patch(api, 0, {}),
            await patch(api, 1, ["a"]),
        ]
        await api.call("DELETE", PATH)
        responses.append(await patch(api, 1, {"a": 1}))

        assert [each.status for each in responses] == [200, 409, 413, 413, 404, 404, 400, 400, 409]
        assert await shown(api) == [{"a": large}, {}]


async def test_an_answer_on_another_branch_has_its_rating_and_its_cost(tmp_path: Path) -> None:
    answer = {"role": "assistant", "content": "Yes.", "usage": {"model": "m", "output_tokens": 5}}
    async with node_api(tmp_path, shards=1) as api:
        await api.call("POST", f"{PATH}/messages?create=true", {"messages": [QUESTION, answer]})
        await api.call("POST", f"{PATH}/messages", {"message": answer, "replaces": 2})
        await patch(api, 2, {"rating": "down"})

        assert await shown(api) == [{}, {}]
        context = (await api.call("PUT", f"{PATH}/branch", {"through": 2})).json
        assert await shown(api) == [{}, {"rating": "down"}]
        assert context["usage"]["m"]["output_tokens"] == 10


async def test_a_stream_that_reconnects_gets_the_patches_that_it_has_missed(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        messages = [{**QUESTION, "metadata": {"own": number}} for number in range(1, 5)]
        await api.call("POST", f"{PATH}/messages?create=true", {"messages": messages})
        for seq in 1, 2, 4:
            await patch(api, seq, {"rating": "up"})
        await api.call("DELETE", f"{PATH}/messages/2")

        async with api.session.ws_connect(f"{api.server.url}{PATH}/stream?cursor=3") as socket:
            events = [await socket.receive_json()]
            while events[-1]["event"] != "context":
                events.append(await socket.receive_json())

        assert [each["event"] for each in events] == ["erased", "message", "metadata", "context"]
        assert events[2]["data"] == {"seq": 1, "metadata": {"own": 1, "rating": "up"}}
