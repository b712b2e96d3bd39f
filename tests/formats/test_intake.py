"""A model gets only the files, arguments and citations that it takes."""

import io
import json
import struct
from base64 import b64encode
from typing import Any

import pypdf
import pytest

from context_node.state.messages.histories import write_history
from context_windows.formats import FORMATS, ProviderWindow, write_window
from context_windows.messages.rewrites import Rewrite
from context_windows.tokens.media import measure
from formats.validators import Submission, validate_all
from support.formats.stored_messages import stored

Message = dict[str, Any]

REQUESTS = [each for each in FORMATS if each != "parts"]
CLAUDE = "claude-opus-5-5"
NOTED = "So. [citation left out]"
ASKED = {"role": "user", "content": "And?"}


def encoded(content: bytes) -> str:
    return b64encode(content.ljust(48, b"\0")).decode()


def png(number: int = 0, side_px: int = 1) -> str:
    header = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR" + struct.pack(">II", side_px, 1)
    return encoded(header + b"\x08\x06\0\0\0" + struct.pack(">I", number))


def pdf(pages: int) -> str:
    writer, file = pypdf.PdfWriter(), io.BytesIO()
    for _ in range(pages):
        writer.add_blank_page(10, 10)
    writer.write(file)
    return encoded(file.getvalue())


WAV = encoded(b"RIFF$\0\0\0WAVEfmt ")
MP4 = encoded(b"\0\0\0\x18ftypmp42")
SVG = encoded(b'<?xml version="1.0"?><svg xmlns="http://www.w3.org/2000/svg"/>')


def in_message(mime: str, *files: str) -> list[Message]:
    parts = [{"type": "file", "mediaType": mime, "url": f"data:{mime};base64,{f}"} for f in files]
    return [{"id": "1", "role": "user", "parts": [{"type": "text", "text": "Look."}, *parts]}]


def in_result(output: Any) -> list[Message]:
    call = {"type": "tool_call", "tool_call_id": "a", "name": "look", "input": {}}
    result = {"type": "tool_result", "tool_call_id": "a", "output": output}
    return [ASKED, {"role": "assistant", "parts": [call]}, {"role": "tool", "parts": [result]}]


def in_mcp_result(mime: str, *files: str) -> list[Message]:
    blocks = [{"type": "image", "mimeType": mime, "data": each} for each in files]
    return in_result({"content": [{"type": "text", "text": "Look."}, *blocks]})


def in_ui_result(mime: str, data: str) -> list[Message]:
    call = {"type": "tool-look", "toolCallId": "a", "state": "output-available", "input": {}}
    output = {"say": "Look.", "file": f"data:{mime};base64,{data}"}
    return [ASKED, {"id": "2", "role": "assistant", "parts": [{**call, "output": output}]}]


def window(messages: list[Message], format: str, model: str | None) -> ProviderWindow:
    return write_window(stored(messages), format, model, measure=measure)


def reasons(made: ProviderWindow) -> str:
    return "; ".join(each["why"] for each in made.omitted)


@pytest.mark.parametrize("format", REQUESTS)
@pytest.mark.parametrize("place", [in_message, in_mcp_result, in_ui_result])
def test_a_text_model_gets_a_note_for_an_image(place: Any, format: str) -> None:
    made = window(place("image/png", png()), format, "openai.gpt-oss-120b-1:0")

    body = json.dumps(made.body)
    assert png() not in body and "left out]" in body and "Look." in body
    assert "the model takes no images" in reasons(made)


@pytest.mark.parametrize(
    ("mime", "data", "takes", "does_not"),
    [
        ("image/png", png(), "Qwen/Qwen2.5-VL-7B-Instruct", "qwen2.5:7b"),
        ("image/png", png(), "gemma3:4b", "gemma3:1b"),
        ("image/png", png(), "llama3.2-vision", "llama3.2"),
        ("image/png", png(), "gpt-4-turbo", "gpt-35-turbo"),
        ("image/png", png(), "our-own-alias", "deepseek-chat"),
        ("audio/wav", WAV, "gpt-audio", "gpt-5-mini"),
        ("video/mp4", MP4, "gemini-3.8-flash", CLAUDE),
        ("application/pdf", pdf(1), "gpt-4o", "gemma3:4b"),
        ("image/heic", encoded(b"\0\0\0\x18ftypheic"), "gemini-3.8-flash", "gpt-4o"),
    ],
    ids=lambda value: value[:20],
)
def test_a_file_goes_to_the_models_that_read_it(
    mime: str, data: str, takes: str, does_not: str
) -> None:
    said = in_message(mime, data)

    assert data in json.dumps(window(said, "ai-sdk-model", takes).body)
    assert data not in json.dumps(window(said, "ai-sdk-model", does_not).body)


@pytest.mark.parametrize("format", REQUESTS)
@pytest.mark.parametrize("said", ["image/svg+xml", "image/png"])
@pytest.mark.parametrize(
    "data", [SVG, encoded(b"BM\x36\0\0\0\0\0\0\0"), encoded(b"II*\0")], ids=["svg", "bmp", "tiff"]
)
def test_no_model_gets_a_rare_image_whatever_it_is_called(
    data: str, said: str, format: str
) -> None:
    made = window(in_message(said, data), format, CLAUDE)

    assert data not in json.dumps(made.body) and "takes no image/" in reasons(made)


@pytest.mark.parametrize(
    ("part", "is_sent"),
    [
        ({"type": "input_image", "image_url": "https://example.com/a.SVG?size=2"}, False),
        ({"type": "input_image", "image_url": "https://example.com/a.svg.png"}, True),
        ({"type": "input_file", "file_url": "https://example.com/a.mp3"}, False),
    ],
)
def test_a_url_shows_its_type_by_its_ending(part: Message, is_sent: bool) -> None:
    made = window([{"role": "user", "content": [part]}], "openai-responses", "gpt-5.5")

    assert ("example.com" in json.dumps(made.body)) == is_sent


CALLED_JPEG = {
    "openai": {"type": "image_url", "image_url": {"url": f"data:image/jpeg;base64,{png()}"}},
    "openai-responses": {"type": "input_image", "image_url": f"data:image/jpeg;base64,{png()}"},
    "anthropic": {
        "type": "image",
        "source": {"type": "base64", "media_type": "image/jpeg", "data": png()},
    },
    "bedrock": {"image": {"format": "jpeg", "source": {"bytes": png()}}},
    "ai-sdk-model": {"type": "file", "mediaType": "image/jpeg", "data": png()},
}


@pytest.mark.parametrize("format", REQUESTS)
@pytest.mark.parametrize("came_in", CALLED_JPEG)
def test_the_type_of_an_image_comes_from_its_bytes(came_in: str, format: str) -> None:
    made = window([{"role": "user", "content": [CALLED_JPEG[came_in]]}], format, CLAUDE)

    body = json.dumps(made.body)
    assert png() in body and "png" in body and "jpeg" not in body
    assert "the file is image/png" in reasons(made)


@pytest.mark.parametrize(("content", "is_sent"), [(b"ID3\4", True), (b"OggS", False)])
def test_the_type_of_sound_comes_from_its_bytes(content: bytes, is_sent: bool) -> None:
    sound = {"type": "input_audio", "input_audio": {"format": "wav", "data": encoded(content)}}

    made = window([{"role": "user", "content": [sound]}], "openai", "gpt-audio")

    body = json.dumps(made.body)
    assert ('"mp3"' in body) == is_sent and '"wav"' not in body and made.omitted


def images_in(made: ProviderWindow, count: int, side_px: int = 1) -> list[int]:
    body = json.dumps(made.body)
    return [number for number in range(count) if png(number, side_px) in body]


def album(count: int, side_px: int = 1) -> list[Message]:
    answer = {"role": "assistant", "content": "Nice."}
    photos = (in_message("image/png", png(number, side_px))[0] for number in range(count))
    return [each for photo in photos for each in ({**photo, "id": ""}, answer)]


@pytest.mark.parametrize("format", ["anthropic", "ai-sdk", "langchain"])
@pytest.mark.parametrize("place", [in_message, in_mcp_result])
def test_claude_gets_the_newest_100_images_of_a_message(place: Any, format: str) -> None:
    made = window(place("image/png", *map(png, range(110))), format, CLAUDE)

    assert images_in(made, 110) == list(range(10, 110))
    assert json.dumps(made.body).count("left out]") == 10


@pytest.mark.slow
def test_w4_old_images_give_way_in_few_steps() -> None:
    said = album(42)

    kept = [images_in(window(said[: 2 * n], "bedrock", CLAUDE), n) for n in range(1, 43)]

    assert max(map(len, kept)) == 20
    assert sorted({each[0] for each in kept}) == [0, 11, 22]
    assert all(each[-1] == number for number, each in enumerate(kept))


def test_claude_gets_few_large_images_and_no_huge_one() -> None:
    def sent(count: int, side_px: int) -> int:
        return len(images_in(window(album(count, side_px), "anthropic", CLAUDE), count, side_px))

    assert (sent(21, 2000), sent(20, 2001), sent(21, 2001)) == (21, 20, 10)
    assert (sent(1, 8000), sent(1, 8001)) == (1, 0)


def test_thinking_that_is_bound_to_images_goes_when_they_give_way() -> None:
    def answer(signature: str) -> Message:
        thinking = {"type": "thinking", "thinking": "Hm.", "signature": signature}
        return {"role": "assistant", "content": [thinking, {"type": "text", "text": "Yes."}]}

    said = [*album(100)[:-1], answer("b2xk"), album(101)[-2], answer("bmV3"), ASKED]

    before, after = (
        json.dumps(window(each, "anthropic", CLAUDE).body) for each in (said[:-3], said)
    )

    assert "b2xk" in before and "b2xk" not in after and "bmV3" in after


def test_pages_are_counted_through_the_request() -> None:
    old, new, long = pdf(60), pdf(50), pdf(101)
    said = in_message("application/pdf", old, new, long)

    short_window = json.dumps(window(said, "anthropic", "claude-haiku-4-5").body)
    long_window = json.dumps(window(said, "anthropic", CLAUDE).body)

    assert [each in short_window for each in (old, new, long)] == [False, True, False]
    assert all(each in long_window for each in (old, new, long))


def with_arguments(arguments: str) -> list[Message]:
    call = {"id": "call00001", "type": "function"}
    call["function"] = {"name": "look", "arguments": arguments}
    result = {"role": "tool", "tool_call_id": "call00001", "content": "Bad arguments."}
    return [ASKED, {"role": "assistant", "tool_calls": [call]}, result]


def arguments_in(value: Any) -> list[Any]:
    if isinstance(value, list):
        return [found for each in value for found in arguments_in(each)]
    if not isinstance(value, dict):
        return []
    if "arguments" in value:
        return [json.loads(value["arguments"])]
    given = [value[name] for name in ("args", "input") if name in value]
    return given or arguments_in(list(value.values()))


@pytest.mark.parametrize("format", REQUESTS)
@pytest.mark.parametrize("arguments", ["", " ", '{"city": "Os', "[1, 2]", '"Oslo"', "null", "{}{}"])
def test_arguments_are_an_object(arguments: str, format: str) -> None:
    made = window(with_arguments(arguments), format, None)

    expected = {"input": arguments} if arguments.strip() else {}
    assert arguments_in(list(made.body.values())) == [expected]
    assert "arguments that are no object" in reasons(made)


def document(text: str, title: str | None = None) -> Message:
    source = {"type": "text", "media_type": "text/plain", "data": text}
    block = {"type": "document", "source": source, "citations": {"enabled": True}}
    return {"role": "user", "content": [{**block, "title": title} if title else block]}


def citing(*citations: Message) -> Message:
    return {
        "role": "assistant",
        "content": [{"type": "text", "text": "So.", "citations": [*citations]}],
    }


def quote(index: int, text: str) -> Message:
    where = {"document_index": index, "start_char_index": 0, "end_char_index": len(text)}
    return {"type": "char_location", "cited_text": text, "document_title": None, **where}


def citations_in(messages: list[Message], first: int, **options: Any) -> list[Message]:
    made = write_window(stored(messages)[first:], "anthropic", CLAUDE, **options)
    *_, said = [each for each in made.body["messages"] if each["role"] == "assistant"]
    found: list[Message] = said["content"][-1].get("citations", [])
    assert said["content"][-1]["text"] == ("So." if found else NOTED)
    assert ("citations" in reasons(made)) == (found != messages[-1]["content"][-1]["citations"])
    return found


def test_a_citation_follows_its_document_or_leaves_with_it() -> None:
    said = [document("Grass is green."), document("Snow is white."), ASKED]
    said.append(citing(quote(0, "Grass is"), quote(1, "Snow is")))

    assert citations_in(said, 0) == [quote(0, "Grass is"), quote(1, "Snow is")]
    assert citations_in(said, 1) == [quote(0, "Snow is")]
    assert citations_in(said, 2) == []


def test_a_citation_of_a_file_without_a_title_stays_only_if_it_is_certain() -> None:
    source = {"type": "base64", "media_type": "application/pdf", "data": pdf(1)}
    file = {"role": "user", "content": [{"type": "document", "source": source}]}
    page = {"type": "page_location", "cited_text": "A", "document_index": 0}
    said = [file, file, citing(page)]

    assert citations_in(said, 0) == [page]
    assert citations_in(said, 1, rewrites=(Rewrite(0, 3, 4),)) == []
    assert citations_in(said, 1, rewrites=(Rewrite(0, 2, 3),)) == [page]


def test_a_citation_follows_its_search_result() -> None:
    def found(name: str) -> Message:
        content = [{"type": "text", "text": f"{name} is far."}]
        block = {"type": "search_result", "source": name, "title": name, "content": content}
        return {"role": "user", "content": [block]}

    cited = {"type": "search_result_location", "source": "Oslo", "title": "Oslo"}
    cited["cited_text"] = "Oslo is far."
    said = [found("Rome"), found("Oslo"), ASKED, citing({**cited, "search_result_index": 1})]

    assert citations_in(said, 1) == [{**cited, "search_result_index": 0}]
    assert citations_in(said, 2) == []


def test_a_citation_of_the_web_leaves_with_its_search() -> None:
    page = {"url": "https://example.com", "title": "Sun"}
    search = {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {}}
    result = {"type": "web_search_tool_result", "tool_use_id": "s", "content": [page]}
    cited = {"type": "web_search_result_location", "encrypted_index": "AA", **page}
    said = [{"role": "assistant", "content": [search, result]}, citing(cited)]

    assert citations_in([ASKED, *said], 0) == [cited]
    assert citations_in(said, 1) == []


def test_an_annotation_leaves_with_its_search() -> None:
    note = {"type": "file_citation", "file_id": "file-1", "filename": "a.pdf", "index": 0}
    text = {"type": "output_text", "text": "So.", "annotations": [note]}
    search = {"type": "file_search_call", "id": "fs_1", "queries": [], "status": "completed"}
    answer = {"type": "message", "id": "msg_1", "role": "assistant", "content": [text]}
    messages = stored([ASKED, search, {**answer, "status": "completed"}])

    assert "citations" not in reasons(write_window(messages, "openai-responses"))
    made = write_window([messages[0], messages[2]], "openai-responses")
    assert "file-1" not in json.dumps(made.body) and "citations" in reasons(made)
    assert NOTED in json.dumps(made.body)


def test_a_citation_of_bedrock_follows_its_document() -> None:
    def file(name: str) -> Message:
        block = {"document": {"format": "pdf", "name": name, "source": {"bytes": pdf(1)}}}
        return {"role": "user", "content": [{"text": "Read."}, block]}

    def cited(index: int) -> Message:
        citation = {"title": "B", "location": {"documentPage": {"documentIndex": index}}}
        return {"citationsContent": {"content": [{"text": "So."}], "citations": [citation]}}

    messages = stored([file("A"), file("B"), {"role": "assistant", "content": [cited(1)]}])

    def answer(first: int) -> Any:
        return write_window(messages[first:], "bedrock").body["messages"][-1]["content"]

    assert [answer(0), answer(1), answer(2)] == [[cited(1)], [cited(0)], [{"text": NOTED}]]


@pytest.mark.parametrize("format", ["openai", "gemini", "bedrock", "ai-sdk"])
def test_claudes_document_of_text_is_a_text_for_others(format: str) -> None:
    made = window([document("Grass is green.", "Facts")], format, None)

    assert "Facts:\\nGrass is green." in json.dumps(made.body)


@pytest.mark.usefixtures("installed_validators")
def test_w7_the_sdks_take_windows_with_notes() -> None:
    def in_own_results(mime: str, data: str) -> list[list[Message]]:
        url, text = f"data:{mime};base64,{data}", "Look."
        source = {"type": "base64", "media_type": mime, "data": data}
        claudes = [{"type": "text", "text": text}, {"type": "image", "source": source}]
        openais = [{"type": "input_text", "text": text}, {"type": "input_image", "image_url": url}]
        bedrocks = [{"text": text}, {"image": {"format": "png", "source": {"bytes": data}}}]
        files = [
            {"type": "text", "text": text},
            {"type": "file-data", "mediaType": mime, "data": data},
        ]
        models = {"type": "tool-result", "toolCallId": "a", "toolName": "look"}
        inline = [{"inlineData": {"mimeType": mime, "data": data}}]
        googles = {"id": "a", "name": "look", "response": {"output": text}, "parts": inline}
        results = [
            {
                "role": "user",
                "content": [{"type": "tool_result", "tool_use_id": "a", "content": claudes}],
            },
            {"type": "function_call_output", "call_id": "a", "output": openais},
            {"role": "user", "content": [{"toolResult": {"toolUseId": "a", "content": bedrocks}}]},
            {
                "role": "tool",
                "content": [{**models, "output": {"type": "content", "value": files}}],
            },
            {"role": "user", "parts": [{"functionResponse": googles}]},
        ]
        return [[*in_result(None)[:2], result] for result in results]

    windows = []
    for mime, data in [("image/jpeg", png()), ("image/png", SVG)]:
        places = [in_message, in_mcp_result, *[in_ui_result] * (data == SVG)]
        for said in [*(place(mime, data) for place in places), *in_own_results(mime, data)]:
            for format in REQUESTS:
                made = window(said, format, None if format[0] not in "al" else CLAUDE)
                assert "jpeg" not in json.dumps(made.body) and SVG not in json.dumps(made.body)
                windows.append(
                    Submission(format, made.body, CLAUDE if "ai-sdk" in format else None)
                )

    assert [
        (w, found) for w, found in zip(windows, validate_all(windows), strict=True) if found
    ] == []


def spoken(role: str, kind: str, transcript: str | None) -> Message:
    content = [{"type": kind, "transcript": transcript}]
    item = {"id": f"item_{role}", "object": "realtime.item", "status": "completed"}
    return {**item, "type": "message", "role": role, "content": content}


@pytest.mark.parametrize("format", REQUESTS)
@pytest.mark.parametrize("kind", ["output_audio", "audio"])
def test_a_text_model_gets_the_transcripts_of_realtime_items(kind: str, format: str) -> None:
    items = [spoken("user", "input_audio", "Is it warm?"), spoken("assistant", kind, "It is.")]
    untranscribed = {**spoken("user", "input_audio", None), "id": "item_3"}

    body = json.dumps(window([*items, untranscribed], format, "gpt-5.2").body)

    assert "Is it warm?" in body and "It is." in body and "[input_audio left out]" in body
    assert "transcript" not in body and "realtime" not in body
    assert format != "openai-responses" or "item_" not in body
    assert write_history(stored(items), "openai-responses") == items


def locked(password: str, algorithm: str = "RC4-128") -> str:
    writer, file = pypdf.PdfWriter(), io.BytesIO()
    writer.add_blank_page(10, 10)
    writer.encrypt(password, "owner", algorithm=algorithm)
    writer.write(file)
    return encoded(file.getvalue())


WEB_PAGE = encoded(b"<!DOCTYPE html><html><body>Please log in.</body></html>")
BROKEN = {
    "web page": ("application/pdf", WEB_PAGE),
    "cut off": ("application/pdf", pdf(3)[:400]),
    "locked": ("application/pdf", locked("secret")),
    "locked by AES": ("application/pdf", locked("secret", "AES-128")),
    "no image": ("image/png", WEB_PAGE),
}


@pytest.mark.parametrize("name", BROKEN)
@pytest.mark.parametrize("place", [in_message, in_ui_result])
def test_a_file_that_no_provider_can_open_becomes_a_note(place: Any, name: str) -> None:
    mime, data = BROKEN[name]
    for format in REQUESTS:
        for model in (CLAUDE, "gpt-5.2"):
            made = window(place(mime, data), format, model)

            body = json.dumps(made.body)
            assert data not in body and "left out]" in body and "the file is no" in reasons(made)


def test_a_pdf_that_opens_without_a_password_is_sent() -> None:
    data = locked("")

    assert data in json.dumps(window(in_message("application/pdf", data), "gemini", None).body)


@pytest.mark.parametrize(
    "query",
    [
        "X-Amz-Date=20240101T110000Z&X-Amz-Expires=3600&X-Amz-Signature=s",
        "x-goog-signature=s&x-goog-date=20240101T115900Z&x-goog-expires=60",
        "Expires=1704110400&Signature=s",
        "st=2024-01-01T10%3A00%3A00Z&se=2024-01-01T12%3A00%3A00Z&sig=s",
        "ex=6592a940&is=1&hm=s",
        "token=e30." + b64encode(b'{"exp":1704110400}').decode().rstrip("=") + ".s",
    ],
    ids=["s3", "google", "cloudfront", "azure", "discord", "jwt"],
)
def test_a_signed_url_becomes_a_note_once_a_message_is_newer_than_its_expiry(query: str) -> None:
    image = {"type": "image", "source": {"type": "url", "url": f"https://a.test/a.png?{query}"}}
    thought = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    answer = {"role": "assistant", "content": [thought, {"type": "text", "text": "A cat."}]}
    messages = stored([{"role": "user", "content": [image]}, answer, ASKED])

    def sent(*times: str) -> str:
        pairs = zip(messages, times, strict=False)
        dated = [{**each, "inserted_at": f"2024-01-01T{time}:00.000Z"} for each, time in pairs]
        return json.dumps(write_window(dated, "anthropic", CLAUDE))

    assert query in sent("11:58", "11:58", "11:59") and "c2ln" in sent("11:58", "11:58", "11:59")
    for late in (sent("11:58", "11:58", "12:01"), sent("12:01")):
        assert query not in late and "c2ln" not in late
        assert "[image left out]" in late and "URL has expired" in late
