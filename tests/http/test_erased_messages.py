"""The erasure of one message, as a client sees it."""

from typing import Any

import msgspec

from context_windows import formats
from support.api.http_api import Api
from support.nodes.in_process import http_api

CHAT = "/v1/contexts/chat"
SECRET = "my card is 4242"
TALK = [
    {"role": "user", "content": "Hello"},
    {"role": "assistant", "content": "Hi"},
    {"role": "user", "content": SECRET, "id": "q/2", "metadata": {"note": SECRET}},
    {"role": "assistant", "content": "Noted"},
]


async def post(api: Api, path: str, body: Any, **headers: str) -> Any:
    response = await api.call("POST", path, body, headers)
    assert response.status in (200, 201), response.body
    return response.json


async def talk(api: Api) -> None:
    await post(api, f"{CHAT}/messages?create=true", {"messages": TALK})


async def test_an_erased_message_keeps_its_seq_and_its_id() -> None:
    async with http_api() as api:
        await talk(api)

        erased = await api.call("DELETE", f"{CHAT}/messages/by-id/q%2F2")

        assert erased.json == {"seq": 3, "version": 2, "forks": [], "forks_complete": True}
        assert (await api.call("DELETE", f"{CHAT}/messages/3")).json == erased.json
        tombstone = (await api.get(f"{CHAT}/messages")).json["messages"][2]
        assert tombstone.pop("inserted_at")
        assert tombstone == {
            "seq": 3,
            "id": "q/2",
            "role": "user",
            "parts": [],
            "metadata": {},
            "erased": True,
            "token_count": 0,
        }
        window = (await api.get(f"{CHAT}/context")).json
        assert [each["seq"] for each in window["messages"]] == [1, 2, 4]


async def test_a_message_is_explained_as_erased_also_after_a_switch_and_in_the_past() -> None:
    async with http_api() as api:
        await talk(api)
        await api.call("DELETE", f"{CHAT}/messages/3")
        await post(api, f"{CHAT}/messages", {"message": TALK[1], "replaces": 4})

        for query in ("explain=true", "explain=true&at_version=1"):
            found = (await api.get(f"{CHAT}/context?{query}")).json["explanation"][1]

            assert (found["to_seq"], found["state"], found["reason"]) == (3, "replaced", "erasure")


async def test_a_page_for_an_sdk_names_erased_messages_but_has_none() -> None:
    async with http_api() as api:
        await talk(api)
        await api.call("DELETE", f"{CHAT}/messages/3")

        for format in set(formats.FORMATS) - {"parts"}:
            page = (await api.get(f"{CHAT}/messages?format={format}")).json
            one = (await api.get(f"{CHAT}/messages/by-id/q%2F2?format={format}")).json

            assert page["erased"] == [3] and 3 not in page["seqs"], format
            assert one == {"seq": 3, "erased": True, "messages": []}


async def test_a_message_that_is_not_there_cannot_be_erased() -> None:
    async with http_api() as api:
        await talk(api)

        for path, error in (
            (f"{CHAT}/messages/5", "message_not_found"),
            (f"{CHAT}/messages/by-id/other", "message_not_found"),
            (f"{CHAT}/messages/0", "invalid_request"),
            (f"{CHAT}/messages/", "invalid_request"),
            ("/v1/contexts/other/messages/1", "context_not_found"),
        ):
            assert (await api.call("DELETE", path)).error == error


async def test_a_message_of_a_deleted_context_can_be_erased() -> None:
    async with http_api() as api:
        await talk(api)
        await api.call("DELETE", CHAT)

        assert (await api.call("DELETE", f"{CHAT}/messages/3")).status == 200
        assert SECRET.encode() not in (await api.get(f"{CHAT}/export")).body


async def test_h4_a_retry_does_not_bring_an_erased_message_back() -> None:
    async with http_api() as api:
        keyed = {"Idempotency-Key": "k"}, {"message": {"role": "user", "content": SECRET}}
        named: tuple[dict[str, str], Any] = {}, {"message": TALK[2]}
        path = f"{CHAT}/messages?create=true"
        first = [await post(api, path, body, **headers) for headers, body in (keyed, named)]
        for seq in (1, 2):
            await api.call("DELETE", f"{CHAT}/messages/{seq}")

        again = [await post(api, path, body, **headers) for headers, body in (keyed, named)]

        assert again == first
        assert SECRET.encode() not in (await api.get(f"{CHAT}/export")).body


async def test_patched_metadata_goes_with_its_message() -> None:
    async with http_api() as api:
        await talk(api)
        patch = {"metadata": {"comment": SECRET}}
        await api.call("PATCH", f"{CHAT}/messages/3/metadata", patch)

        await api.call("DELETE", f"{CHAT}/messages/3")

        assert (
            await api.call("PATCH", f"{CHAT}/messages/3/metadata", patch)
        ).error == "unprocessable"
        assert SECRET.encode() not in (await api.get(f"{CHAT}/export")).body


async def test_an_export_with_a_tombstone_can_be_appended_again() -> None:
    async with http_api() as api:
        await talk(api)
        await api.call("DELETE", f"{CHAT}/messages/3")

        async def exported(path: str) -> list[dict[str, Any]]:
            lines = (await api.get(f"{path}/export")).body.splitlines()
            return [msgspec.json.decode(line) | {"inserted_at": None} for line in lines]

        lines = await exported(CHAT)
        given = [
            {name: each[name] for name in each.keys() - {"seq", "inserted_at"}} for each in lines
        ]
        await post(api, "/v1/contexts/copy/messages?create=true", {"messages": given})

        assert await exported("/v1/contexts/copy") == lines
        with_text = {"message": {**given[0], "erased": True}}
        assert (await api.call("POST", f"{CHAT}/messages", with_text)).field == "message.erased"


async def test_w2_no_fork_rebuild_or_switch_makes_a_call_wait_for_its_erased_result() -> None:
    call = {"id": "a", "type": "function", "function": {"name": "pay", "arguments": "{}"}}
    messages = [
        {"role": "user", "content": "Pay."},
        {"role": "assistant", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "a", "content": "Paid."},
    ]
    answer = {"role": "assistant", "content": "Done."}
    async with http_api() as api:

        async def waiting(path: str) -> list[str]:
            return list((await api.get(f"{path}/context?format=openai")).json["waits_for"])

        for path, before, after in ((CHAT, [answer], []), (f"{CHAT}2", [], [answer])):
            await post(api, f"{path}/messages?create=true", {"messages": messages + before})
            await api.call("DELETE", f"{path}/messages/3")
            for message in after:
                await post(api, f"{path}/messages", {"message": message})

            fork = await api.call("POST", f"{path}/fork", {"seq": 3})
            assert await waiting(f"/v1/contexts/{fork.json['id']}") == []
            assert (await api.call("PUT", f"{path}/branch", {"before": 4})).status == 200
            assert await waiting(path) == []
            assert (await api.call("POST", f"{path}/compact", {"rebuild": True})).status == 200
            assert await waiting(path) == []


async def test_a_stream_reports_an_erasure_also_after_a_new_connection() -> None:
    async with http_api() as api:
        await talk(api)
        url, accept = f"{api.server.url}{CHAT}/stream?cursor=4", {"Accept": "text/event-stream"}
        event = b'event: erased\ndata: {"seq":3}\n\n'

        async with api.session.get(url, headers=accept) as live:
            await live.content.readuntil(b"event: context")
            await api.call("DELETE", f"{CHAT}/messages/3")
            assert (await live.content.readuntil(event)).endswith(event)
        async with api.session.get(url, headers=accept) as later:
            assert event in await later.content.readuntil(b"event: context")


async def test_a_policy_can_be_tried_on_a_history_with_a_tombstone() -> None:
    async with http_api() as api:
        await talk(api)
        await api.call("DELETE", f"{CHAT}/messages/3")

        tried = await post(api, "/v1/policies/preview", {"context": "chat", "include_window": True})

        assert "Noted" in str(tried) and SECRET not in str(tried)
