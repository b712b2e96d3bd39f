"""Large media in messages of every SDK: it is stored outside, and comes back as it was sent."""

import base64
import json
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from context_node.base.config.settings import HttpLimits
from context_node.http.handlers import media
from context_node.service.windows import window_reads
from context_windows import formats
from context_windows.messages.file_stubs import SIGN
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.new_messages import NewMessage
from context_windows.tokens.media import measure
from context_windows.window import items
from support.api.http_api import Api, Response
from support.media import b64, mp3, pdf, png
from support.nodes.in_process import node_api

CHAT = "/v1/contexts/c1"
Json = dict[str, Any]


def picture(size: int = 20_000, seed: int = 0, side: int = 1500) -> bytes:
    return base64.b64decode(png(side, 900)) + Random(seed).randbytes(size)


PHOTO = picture()
DATA = b64(PHOTO)
URL = f"data:image/png;base64,{DATA}"
REFERENCE = f"{CHAT}/files/{sha256(PHOTO).hexdigest()}"
DOCUMENT = b64(base64.b64decode(pdf(7)).replace(b"startxref", b"%" * 20_000 + b"\nstartxref"))
SIGNATURE = base64.urlsafe_b64encode(Random(1).randbytes(100_001)).decode()
ASK = {"role": "user", "content": "Draw a cat."}
CALL = {"type": "tool_use", "id": "a", "name": "look", "input": {}}


def image(data: str) -> Json:
    return {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}}


def asked(url: str, text: str = "What is this?") -> Json:
    content = [{"type": "text", "text": text}, {"type": "image_url", "image_url": {"url": url}}]
    return {"role": "user", "content": content}


def looked(content: Any) -> list[Json]:
    result = {"type": "tool_result", "tool_use_id": "a", "content": content}
    return [ASK, {"role": "assistant", "content": [CALL]}, {"role": "user", "content": [result]}]


def user(*content: Json) -> Json:
    return {"role": "user", "content": list(content)}


# fmt: off
CHATS: dict[str, tuple[str, list[Json]]] = {
    "a photo": ("openai", [asked(URL)]),
    "a mislabelled photo": ("openai", [asked(f"data:image/jpeg;base64,{DATA}")]),
    "too many pixels": ("anthropic", [user(image(b64(picture(side=9000))))]),
    "sound and a PDF": ("openai", [user(
        {"type": "input_audio", "input_audio": {"data": mp3(9), "format": "mp3"}},
        {"type": "file", "file": {"filename": "a.pdf",
                                  "file_data": f"data:application/pdf;base64,{DOCUMENT}"}})]),
    "a generated image": ("openai-responses", [
        ASK, {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "x"}, {
        "type": "image_generation_call", "id": "ig_1", "status": "completed", "result": DATA}]),
    "a screenshot": ("anthropic", looked([{"type": "text", "text": "Home"}, image(DATA)])),
    "an image inside JSON": ("anthropic", looked(json.dumps({"title": "Home", "image": URL}))),
    "lines of base64": ("anthropic", [user(image(base64.encodebytes(PHOTO).decode()))]),
    "a drawing with its signature": ("gemini", [
        {"role": "user", "parts": [{"text": "Draw a cat."}]},
        {"role": "model", "parts": [{
            "inline_data": {"mime_type": "image/png", "display_name": None,
                            "data": base64.urlsafe_b64encode(PHOTO).decode()},
            "thought_signature": SIGNATURE, "text": None}]}]),
    "a function's file": ("gemini", [
        {"role": "user", "parts": [{"text": "Look."}]},
        {"role": "model", "parts": [{"functionCall": {"name": "look", "args": {}}}]},
        {"role": "user", "parts": [{"functionResponse": {
            "name": "look", "response": {"output": "Home"},
            "parts": [{"inlineData": {"mimeType": "image/png", "data": DATA}}]}}]}]),
    "a computer's screen": ("openai-responses", [
        ASK,
        {"type": "computer_call", "id": "c", "call_id": "a", "action": {"type": "screenshot"}},
        {"type": "computer_call_output", "call_id": "a",
         "output": {"type": "computer_screenshot", "image_url": URL}}]),
    "a tool's picture": ("ai-sdk", [{"id": "m", "role": "assistant", "parts": [
        {"type": "tool-look", "toolCallId": "a", "state": "output-available", "input": {},
         "output": {"mediaType": "image/png", "data": DATA}}]}]),
    "a tool's content": ("ai-sdk-model", [
        ASK,
        {"role": "assistant", "content": [
            {"type": "tool-call", "toolCallId": "a", "toolName": "look", "input": {}}]},
        {"role": "tool", "content": [{
            "type": "tool-result", "toolCallId": "a", "toolName": "look",
            "output": {"type": "content", "value": [
                {"type": "text", "text": "Home"},
                {"type": "image-data", "mediaType": "image/png", "data": DATA}]}}]}]),
    "bytes": ("bedrock", [user({"text": "What?"},
                               {"image": {"format": "png", "source": {"bytes": DATA}}})]),
    "an attachment": ("ai-sdk", [{"id": "m", "role": "user", "parts": [
        {"type": "file", "mediaType": "image/png", "filename": "a.png", "url": URL}]}]),
    "a model's file": ("ai-sdk-model", [user(
        {"type": "file", "mediaType": "application/pdf", "data": DOCUMENT})]),
    "a block": ("langchain", [{"type": "human", "data": {"content": [
        {"type": "image", "base64": DATA, "mime_type": "image/png"}]}}]),
}
# fmt: on


async def append(api: Api, *messages: Json, query: str = "", chat: str = CHAT) -> Response:
    return await api.call("POST", f"{chat}/messages?create=true{query}", {"messages": messages})


async def read(api: Api, path: str) -> Any:
    response = await api.get(path)
    assert response.status == 200, response.body
    assert SIGN.encode() not in response.body and b"file_key" not in response.body
    return response.json


@pytest.mark.slow
async def test_the_files_of_every_sdk_are_counted_and_sent_as_if_they_were_inline(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path, shards=1) as api:
        for number, (name, (format, sent)) in enumerate(CHATS.items()):
            chat = f"/v1/contexts/c{number}"
            await append(api, *sent, query=f"&format={format}", chat=chat)

            stored = (await read(api, f"{chat}/messages"))["messages"]
            assert (await read(api, f"{chat}/tail?format={format}"))["messages"] == sent, name
            assert (await read(api, f"{chat}/context"))["messages"] == stored, name
            page = await api.get(f"{chat}/messages?media=reference")
            assert b"/files/" in page.body or name == "an image inside JSON"
            inline = [NewMessage(one["role"], one["parts"]) for one in stored]
            counts = [one.tokens for one in prepare_all(inline, "o200k_base", False)]
            assert [one["token_count"] for one in stored] == counts, name
            for target in set(formats.FORMATS) - {"parts"}:
                # The checksums in a `source` are those of the stubs.
                given = [
                    {**one, "source": again.source} if "source" in one else one
                    for one, again in zip(stored, formats.read(sent, format), strict=True)
                ]
                expected = formats.write_window(given, target, measure=measure)
                window = await read(api, f"{chat}/context?format={target}&cache_marks=false")
                assert window.items() >= expected.body.items(), (name, target)
                assert window["omitted"] == expected.omitted, (name, target)


@pytest.mark.slow
async def test_an_export_with_contents_or_references_is_appended_again_without_loss(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path, shards=1) as api:
        for number, (name, (format, sent)) in enumerate(CHATS.items()):
            chat, copy = f"/v1/contexts/c{number}", f"/v1/contexts/copy{number}"
            await append(api, *sent, query=f"&format={format}", chat=chat)

            for kind in ("inline", "reference"):
                lines = (await api.get(f"{chat}/export?media={kind}")).body.splitlines()
                names = ("role", "parts", "source")
                again = [
                    {member: one[member] for member in names if member in one}
                    for one in map(json.loads, lines)
                ]
                assert (await append(api, *again, chat=copy)).status == 201, name

            copies = (await read(api, f"{copy}/messages"))["messages"]
            first, second = copies[: len(sent)], copies[len(sent) :]
            stored = (await read(api, f"{chat}/messages"))["messages"]
            for each in (first, second):
                kept = [(one.get("source"), one["token_count"]) for one in each]
                assert kept == [(one.get("source"), one["token_count"]) for one in stored], name
            assert [one["parts"] for one in first] == [one["parts"] for one in stored], name


@pytest.mark.sampled
@pytest.mark.parametrize(
    "escape",
    [
        lambda text: text.replace("/", r"\/"),
        lambda text: text.replace("+", r"\u002B").replace("=", r"\u003d"),
    ],
)
async def test_a_photo_above_the_limit_of_a_message_is_taken_however_json_spells_it(
    escape: Callable[[str], str], tmp_path: Path
) -> None:
    message = asked(f"data:image/png;base64,{b64(picture(1_100_000))}")
    async with node_api(tmp_path, shards=1) as api:
        body = escape(json.dumps({"message": message, "window": {"format": "openai"}}))
        step = await api.call("POST", f"{CHAT}/messages?create=true", data=body.encode())

    assert step.json["window"]["messages"] == [message]


async def test_a_larger_file_is_refused_with_the_name_of_the_setting(tmp_path: Path) -> None:
    async with node_api(
        tmp_path, shards=1, limits=HttpLimits(file_bytes_max=len(PHOTO) - 1)
    ) as api:
        response = await append(api, asked(URL))

        assert (response.status, (await api.get(CHAT)).status) == (413, 404)
        assert "file_bytes_max" in response.json["message"]


async def test_base64_that_a_model_reads_as_text_stays_text(tmp_path: Path) -> None:
    limits = HttpLimits(message_bytes_max=50_000)
    async with node_api(tmp_path, shards=1, limits=limits) as api:
        kept = await append(api, {"role": "user", "content": f"Decode {DATA} please."})
        refused = await append(api, {"role": "user", "content": b64(picture(100_000))})

        (stored,) = (await read(api, f"{CHAT}/messages?media=reference"))["messages"]
        assert stored["parts"][0]["text"] == f"Decode {DATA} please."
        assert kept.json["token_estimate"] > len(DATA) // 2
        assert refused.status == 413 and "image part" in refused.json["message"]


async def test_a_large_file_of_text_is_a_text_for_a_model_that_takes_no_files(
    tmp_path: Path,
) -> None:
    table = "".join(f'{row},"Tromsø"\n' for row in range(8000))
    part = {"type": "file", "mediaType": "text/csv", "data": b64(table.encode())}
    async with node_api(tmp_path, shards=1, limits=HttpLimits(message_bytes_max=50_000)) as api:
        await api.call("PUT", CHAT, {"token_budget": 100_000})
        cost = (await append(api, user(part), query="&format=ai-sdk-model")).json["token_estimate"]

        window = await read(api, f"{CHAT}/context?format=openai")

    assert window["messages"] == [{"role": "user", "content": [{"type": "text", "text": table}]}]
    (exact,) = prepare_all([NewMessage("user", [part])], "o200k_base", False)
    assert exact.tokens <= cost <= 1.2 * exact.tokens


async def test_what_looks_like_a_file_of_the_context_stays_as_it_is(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        await append(api, asked(URL))
        (body,) = (await api.server.environment.service.reads.tail("c1", 0, 1)).messages
        key = json.loads(body)["file_key"]
        stub = json.loads(body)["parts"][1]["image_url"]["url"].replace(key, "0" * len(key))
        claims = {"file_key": "0" * len(key), "image": {"type": "image", "url": REFERENCE}}
        sent = [
            {**asked(stub, REFERENCE), "metadata": {"a": 1, **claims}},
            *looked(json.dumps({"url": REFERENCE})),
        ]
        await append(api, *sent)

        for path in ("messages", "messages?media=reference", "context"):
            messages = (await api.get(f"{CHAT}/{path}")).json["messages"]
            assert messages[1]["parts"] == sent[0]["content"]
            assert messages[1]["metadata"] == sent[0]["metadata"]
            assert REFERENCE in json.dumps(messages[-1])


async def test_an_edited_question_keeps_its_attachment_by_a_reference(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        first = await append(api, {**asked(URL), "id": "m"})
        page = await read(api, f"{CHAT}/messages?format=openai&media=reference")
        assert page["messages"] == [{**asked(REFERENCE), "id": "m"}]

        retries = [await append(api, one) for one in (*page["messages"], {**asked(URL), "id": "m"})]
        await append(api, asked(REFERENCE, "And this?"))
        foreign = await append(api, asked(REFERENCE), chat="/v1/contexts/c2")
        linked = await append(
            api, user({"type": "image", "source": {"type": "url", "url": REFERENCE}})
        )

        assert [one.json["seq"] for one in retries] == [first.json["seq"]] * 2
        window = await read(api, f"{CHAT}/context?format=openai")
        assert window["messages"] == [asked(URL), asked(URL, "And this?")]
        assert (foreign.status, linked.status) == (422, 422)


async def test_a_file_is_sent_once_to_a_client_that_has_the_window(tmp_path: Path) -> None:
    path = f"{CHAT}/context?format=openai"
    async with node_api(tmp_path, shards=1) as api:
        version = (await append(api, asked(URL), {"role": "assistant", "content": "A cat."})).json
        first = await api.get(f"{path}&base=none")
        unchanged = await api.get(path, {"If-None-Match": first.headers["ETag"]})
        await append(api, ASK)
        patch = await api.get(f"{path}&base={first.json['base']}")
        past = await read(api, f"{path}&at_version={version['version']}")
        light = await read(api, f"{path}&media=reference")

    assert (unchanged.status, patch.json["messages"]) == (304, [ASK])
    assert past["messages"] == first.json["messages"] and past["messages"][0] == asked(URL)
    assert light["messages"][0] == asked(REFERENCE)


async def test_pages_and_windows_have_a_limit_for_their_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(media, "PAGE_FILE_BYTES_MAX", 2 * len(DATA))
    monkeypatch.setattr(window_reads, "WINDOW_FILE_BYTES_MAX", 2 * len(DATA))
    async with node_api(tmp_path, shards=1) as api:
        await append(api, *[asked(URL)] * 3)

        pages = [await read(api, f"{CHAT}/{path}") for path in ("messages", "tail")]
        window = await api.get(f"{CHAT}/context")
        light = await read(api, f"{CHAT}/context?media=reference")

    seqs = [[one["seq"] for one in page["messages"]] for page in pages]
    assert (seqs, pages[0]["next"], pages[1]["previous"]) == ([[1, 2], [2, 3]], 2, 2)
    assert (window.status, window.field, len(light["messages"])) == (422, "media", 3)


@pytest.mark.parametrize(("kind", "shown"), [("inline", URL), ("reference", REFERENCE)], ids=len)
async def test_a_follower_gets_the_file_of_a_growing_message_once(
    kind: str, shown: str, tmp_path: Path
) -> None:
    def form(text: str, url: str = URL) -> Json:
        parts = [
            {"type": "file", "mediaType": "image/png", "url": url},
            {"type": "text", "text": text},
        ]
        return {"id": "m", "role": "assistant", "parts": parts}

    async with node_api(tmp_path, shards=1) as api:
        begin = {"token": "t", "message": {**ASK, "id": "q"}, "answer": form("A")}
        assert (await api.call("POST", f"{CHAT}/turns?create=true", begin)).status == 200
        url = f"{api.server.url}{CHAT}/stream?cursor=1&format=ai-sdk&media={kind}"
        async with api.session.ws_connect(url) as socket:

            async def next_frame() -> Any:
                while (frame := await socket.receive_json(timeout=10))["event"] == "context":
                    pass
                return frame["data"]

            first = await next_frame()
            progress = {"context_id": CHAT.rpartition("/")[2], "token": "t", "part": 1}
            await api.call("POST", "/v1/live", {"turns": [{**progress, "text": " cat."}]})
            second = await next_frame()

        assert first["messages"][0]["parts"] == form("A", shown)["parts"]
        assert [one["text"] for one in second["changes"] if "text" in one] == [" cat."]
        await api.call("POST", f"{CHAT}/turns/t/messages", {"messages": [form("A cat.")]})
        by_id = await read(api, f"{CHAT}/messages/by-id/m?format=ai-sdk&media={kind}")
        assert by_id["messages"][0]["parts"] == form("A cat.", shown)["parts"]


async def test_a_summary_keeps_a_large_file_only_of_the_messages_that_it_replaces(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path, shards=1, limits=HttpLimits(message_bytes_max=20_000)) as api:
        await append(api, ASK, asked(URL), {"role": "assistant", "content": "A cat."}, ASK)
        body = {"replacement": [asked(URL, "They sent this.")]}

        refused = await api.call("POST", f"{CHAT}/compact", {**body, "covers": [1, 1]})
        body["covers"] = [1, 3]  # type: ignore[list-item]
        await api.call("POST", f"{CHAT}/compact", body)

        assert (refused.status, refused.field) == (422, "replacement")
        window = await read(api, f"{CHAT}/context?format=openai")
        assert URL in msgspec.json.encode(window["messages"][0]).decode()


@pytest.mark.slow
async def test_clear_media_leaves_the_text_and_a_note_in_every_format(tmp_path: Path) -> None:
    policy = {"strategy": "last_n", "config": {"clear_media": {"keep_last": 0}}}
    async with node_api(tmp_path, shards=1) as api:
        for number, (name, (format, sent)) in enumerate(CHATS.items()):
            chat = f"/v1/contexts/c{number}"
            await api.call("PUT", chat, {"token_budget": 100_000})
            await append(api, *sent, query=f"&format={format}", chat=chat)
            await append(api, {"role": "assistant", "content": "Done."}, ASK, chat=chat)
            used = (await read(api, f"{chat}/context"))["used_tokens"]
            ratios = {"trigger_ratio": 1.0, "target_ratio": 0.99}
            await api.call("PUT", chat, {"policy": policy, "token_budget": used - 1, **ratios})

            window = await read(api, f"{chat}/context?explain=true")
            states = {each["state"] for each in window["explanation"]}
            assert states - {"skipped"} == {"here", "cleared"}, name
            inline = [NewMessage(one["role"], one["parts"]) for one in window["messages"]]
            exact = sum(one.tokens for one in prepare_all(inline, "o200k_base", False))
            # A note may name its seq, which the leader counts as the longest one.
            assert 0 <= window["used_tokens"] - exact <= 8, name
            for target in formats.FORMATS:
                body = (await api.get(f"{chat}/context?format={target}")).body
                assert len(body) < 4000 and b"rs_1" not in body, (name, target)
                assert b" cleared" in body or name == "a computer's screen", (name, target)
                assert (b"Home" in body) == ("Home" in json.dumps(sent)), (name, target)
            assert (await read(api, f"{chat}/messages?format={format}"))["messages"][:-2] == sent


async def test_cleared_media_stays_cleared_after_a_recount_and_a_restart(tmp_path: Path) -> None:
    policy = {"strategy": "last_n", "config": {"clear_media": {"keep_last": 2}}}
    settings = {"policy": policy, "token_budget": 4000, "target_ratio": 0.9}
    async with node_api(tmp_path, shards=1) as api:
        await api.call("PUT", CHAT, settings)
        for _ in range(4):
            await append(api, asked(URL), {"role": "assistant", "content": "A cat."})
        await api.call("PUT", CHAT, {"tokenizer": "cl100k_base"})
        before = await read(api, f"{CHAT}/context")

    async with node_api(tmp_path, shards=1) as api:
        assert await read(api, f"{CHAT}/context") == before
    kinds = [one["parts"][-1]["type"] for one in before["messages"][::2]]
    assert kinds == ["text", "text", "image_url", "image_url"]


async def test_the_oldest_files_leave_a_window_that_has_too_many_bytes_before_its_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(items, "FILE_WEIGHT_DIVISOR", len(DATA) / (7 << 19))  # Four fit.
    async with node_api(tmp_path, shards=1) as api:
        for _ in range(5):
            await append(api, asked(URL), {"role": "assistant", "content": "A cat."})

        window = await read(api, f"{CHAT}/context?format=openai&explain=true")

    assert [URL in json.dumps(one) for one in window["messages"][::2]] == [1, 0, 0, 1, 1]
    assert window["messages"][2]["content"][0]["text"] == "What is this?"
    assert window["explanation"][1]["reason"] == "bytes"


async def test_a_preview_counts_and_shows_files_that_are_not_stored(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        body = {"messages": [asked(URL)], "include_window": True}
        preview = (await api.call("POST", "/v1/policies/preview", body)).json["after"]
        appended = await append(api, asked(URL))

    assert preview["used_tokens"] == appended.json["token_estimate"]
    assert preview["window"]["messages"][0]["parts"] == asked(URL)["content"]


async def test_a_file_in_the_metadata_of_a_message_survives_a_patch(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        await append(api, {**ASK, "metadata": {"signature": SIGNATURE}})
        async with api.session.ws_connect(f"{api.server.url}{CHAT}/stream?cursor=1") as socket:
            await socket.receive_json(timeout=10)
            patched = await api.call(
                "PATCH", f"{CHAT}/messages/1/metadata", {"metadata": {"liked": True}}
            )
            assert patched.status == 200, patched.body
            event = await socket.receive_json(timeout=10)

        page = await read(api, f"{CHAT}/messages?format=openai")

    expected = {"signature": SIGNATURE, "liked": True}
    assert (
        patched.json["metadata"] == event["data"]["metadata"] == page["metadata"]["1"] == expected
    )
