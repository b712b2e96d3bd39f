"""`contextstore import` stores the files that an app's export has."""

import html
import json
import tracemalloc
import zipfile
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from context_windows.readers.attachments import files_in
from context_windows.readers.files import open_conversations
from support.api.cluster_calls import download, send
from support.media import pdf, png
from support.nodes.processes import RunningNode, run_command, running_node

Json = dict[str, Any]
PHOTO, PLOT = png(64, 48, padding=20_000), png(32, 32, padding=2_000)
PHOTO_URL, PLOT_URL = (f"data:image/png;base64,{each}" for each in (PHOTO, PLOT))
LEFT_OUT = "Left out files (a note stands in their place)"
FILE_BYTES_MAX = 1 << 20


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    limit = "--file-bytes-max", str(FILE_BYTES_MAX)
    with running_node(tmp_path_factory.mktemp("data"), "--shards", "1", *limit) as running:
        yield running


def imported(node: RunningNode, file: Path, prefix: str, *options: str) -> str:
    """Import the file, and return what the command has printed."""
    result = run_command(
        *("import", str(file), "--url", node.url, "--prefix", prefix, "--budget", "50000"), *options
    )
    assert result.returncode == 0, result.stderr
    return (result.stdout + result.stderr).decode()


def write(path: Path, lines: list[Any]) -> Path:
    path.write_text("".join(json.dumps(each) + "\n" for each in lines))
    return path


def window(node: RunningNode, context_id: str, format: str = "anthropic") -> str:
    return json.dumps(send(f"{node.url}/v1/contexts/{context_id}/context?format={format}"))


def page_files(node: RunningNode, context_id: str) -> list[bytes]:
    """The content of each file that a page shows."""
    page = send(f"{node.url}/v1/contexts/{context_id}/ui/messages")
    parts = [part for message in page["messages"] for part in message["parts"]]
    urls = [part["url"] for part in parts if part["type"] == "file"]
    return [
        b64decode(url.partition(",")[2]) if url.startswith("data:") else download(node.url + url)
        for url in urls
    ]


def text(words: str, kind: str = "text") -> Json:
    return {"type": kind, "text": words}


# In each of these chats, the user sends the photo, and a tool returns the plot.


def claude_code() -> list[Json]:
    def image(data: str) -> Json:
        source = {"type": "base64", "media_type": "image/png", "data": data}
        return {"type": "image", "source": source}

    said = [
        ("user", [image(PHOTO), text("Plot it")]),
        ("assistant", [{"type": "tool_use", "id": "t", "name": "plot", "input": {}}]),
        ("user", [{"type": "tool_result", "tool_use_id": "t", "content": [image(PLOT)]}]),
        ("assistant", [text("Done")]),
    ]
    return [
        {"type": role, "uuid": str(at), "sessionId": "c", "message": {"content": content}}
        for at, (role, content) in enumerate(said)
    ]


def response_items(**result: Any) -> list[Json]:
    return [
        {"type": "function_call", "call_id": "t", "name": "plot", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "t", **result},
        {"type": "message", "role": "assistant", "content": [text("Done", "output_text")]},
    ]


def codex_log(*items: Json) -> list[Json]:
    lines = [{"type": "response_item", "payload": each} for each in items]
    return [{"type": "session_meta", "payload": {"id": "c"}}, *lines]


def codex() -> list[Json]:
    photo, plot = ({"type": "input_image", "image_url": url} for url in (PHOTO_URL, PLOT_URL))
    question = {"type": "message", "role": "user", "content": [photo, text("Plot it")]}
    return codex_log(question, *response_items(output=[plot]))


def pi() -> list[Json]:
    photo, plot = ({"type": "image", "mimeType": "image/png", "data": x} for x in (PHOTO, PLOT))
    call = {"type": "toolCall", "id": "t", "name": "plot", "arguments": {}}
    messages = [
        {"role": "user", "content": [text("Plot it"), photo]},
        {"role": "assistant", "content": [call]},
        {"role": "toolResult", "toolCallId": "t", "content": [text("Drawn"), plot]},
        {"role": "assistant", "content": [text("Done")]},
    ]
    return [{"type": "session", "id": "c"}, *({"type": "message", "message": x} for x in messages)]


def gemini_cli(is_nested: bool = False) -> list[Json]:
    photo, plot = ({"inlineData": {"mimeType": "image/png", "data": x}} for x in (PHOTO, PLOT))
    response: Json = {"id": "t", "response": {"output": "Drawn"}}
    nested = [{"functionResponse": {**response, "parts": [plot]}}]
    result = nested if is_nested else [{"functionResponse": response}, plot]
    return [
        {"sessionId": "c", "projectHash": "p"},
        {"id": "1", "type": "user", "content": [{"text": "Plot it"}, photo]},
        {"id": "2", "type": "gemini", "toolCalls": [{"id": "t", "name": "plot", "result": result}]},
        {"id": "3", "type": "gemini", "content": "Done"},
    ]


def swe_agent() -> list[Json]:
    plot = {"type": "image_url", "image_url": {"url": PLOT_URL}}
    history = [
        {"role": "user", "agent": "main", "content": f"Plot it\n![photo]({PHOTO_URL})"},
        {"role": "assistant", "tool_calls": [{"id": "t", "function": {"name": "plot"}}]},
        {"role": "tool", "tool_call_ids": ["t"], "content": [text("Drawn"), plot]},
        {"role": "assistant", "content": "Done"},
    ]
    return [{"id": "c", "history": history}]


def open_webui(**answer: Any) -> list[Json]:
    files = [{"type": "image", "url": PHOTO_URL}]
    messages = {
        "q": {"role": "user", "content": "Plot it", "files": files},
        "a": {"role": "assistant", "parentId": "q", **answer},
    }
    return [{"id": "c", "chat": {"history": {"messages": messages}}}]


PLOT_FILES = [{"type": "image", "url": PLOT_URL}]
STEP = (
    '<details type="tool_calls" id="t" name="plot" result="Drawn"'
    f' files="{html.escape(json.dumps(PLOT_FILES))}"></details>Done'
)
CHATS = {
    "claude-code": claude_code(),
    "codex": codex(),
    "pi": pi(),
    "gemini-2": gemini_cli(),
    "gemini-3": gemini_cli(is_nested=True),
    "swe-agent": swe_agent(),
    "open-webui": open_webui(output=response_items(output="Drawn", files=PLOT_FILES)),
    "open-webui-html": open_webui(content=STEP),
}


@pytest.mark.slow
@pytest.mark.parametrize("app", CHATS)
def test_the_model_and_the_page_get_the_images_inside_an_export(
    node: RunningNode, tmp_path: Path, app: str
) -> None:
    file = write(tmp_path / "chat.jsonl", CHATS[app])

    first, second = imported(node, file, app), imported(node, file, app)

    for format in "openai", "anthropic":
        sent = window(node, f"{app}c", format)
        assert (sent.count(PHOTO), sent.count(PLOT)) == (1, 1)
        assert "Plot it" in sent
        assert "not imported" not in sent
    assert page_files(node, f"{app}c") == [b64decode(PHOTO), b64decode(PLOT)]
    assert " 0 messages appended, 4 already existed" in second
    assert "Left out files" not in first + second
    assert "Left out changes" not in second


def chatgpt(*messages: Json, chat_id: str = "c") -> Json:
    mapping = {str(at): {"parent": str(at - 1), "message": x} for at, x in enumerate(messages)}
    return {"id": chat_id, "mapping": mapping}


def said(role: str, *parts: str, **metadata: Any) -> Json:
    """A message of ChatGPT. Each part with `://` points to a file."""
    content = {"parts": [{"asset_pointer": each} if "://" in each else each for each in parts]}
    return {"author": {"role": role}, "content": content, "metadata": metadata}


def export(folder: Path, chats: list[Json], files: dict[str, str]) -> Path:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(b64decode(data))
    folder.mkdir(exist_ok=True)
    return write(folder / "conversations.json", [chats])


REPORT = pdf(2)
UPLOADS = [
    {"id": "file-Ab1", "name": "cat.png", "mime_type": "image/png"},
    {"id": "file-Cd2", "name": "report.pdf"},
]
GPT_CHAT = chatgpt(
    said("user", "file-service://file-Ab1", "Plot it", attachments=UPLOADS),
    said("tool", "sediment://file_00ef"),
    said("assistant", "Done"),
)
GPT_FILES = {
    "file-Ab1-cat.png": PHOTO,
    "file-Ab12-dog.png": png(1, 1),
    "file-Cd2.dat": REPORT,
    "user-1/file_00ef-7d1c.png": PLOT,
}


@pytest.mark.slow
@pytest.mark.parametrize("form", ["folder", "zip"])
def test_the_files_of_chatgpt_come_from_its_folder_or_archive(
    node: RunningNode, tmp_path: Path, form: str
) -> None:
    file = export(tmp_path / "export", [GPT_CHAT], GPT_FILES)
    if form == "zip":
        with zipfile.ZipFile(file := tmp_path / "export.zip", "w") as archive:
            for name in "conversations.json", *GPT_FILES:
                archive.write(tmp_path / "export" / name, name)

    printed = imported(node, file, form, "--dry-run") + imported(node, file, form)

    assert page_files(node, f"{form}c") == [*map(b64decode, (PHOTO, REPORT, PLOT))]
    for format in "openai", "anthropic":
        assert all(each in window(node, f"{form}c", format) for each in (PHOTO, REPORT, PLOT))
    assert "Left out files" not in printed


def test_no_pointer_leads_out_of_the_folder(tmp_path: Path) -> None:
    export(tmp_path / "outside", [], {"file-secret.png": PHOTO})
    secret = tmp_path / "outside/file-secret.png"
    ids = "../outside/file-secret.png", secret, "file-link", "file-secret", "user", "", "file-own"
    chat = chatgpt(said("user", *(f"sediment://{each}" for each in ids)))
    file = export(tmp_path / "export", [chat], {"user.json": PLOT, "file-own.png": PLOT})
    (file.parent / "file-link.png").symlink_to(secret)
    (file.parent / "linked").symlink_to(secret.parent)

    with open_conversations(str(file)) as opened:
        (entry,) = iter(opened.next, None)

    assert entry.conversation
    (found,) = files_in(entry.conversation.contents[1])
    assert found.label == "sediment://file-own"
    (file.parent / "file-own.png").unlink()
    (file.parent / "file-own.png").symlink_to(secret)
    assert found.load() is None


def test_reading_a_conversation_loads_none_of_its_files(tmp_path: Path) -> None:
    chat = chatgpt(*(said("user", "sediment://file-a") for _ in range(20)))
    file = export(tmp_path, [chat], {"file-a.png": png(8, 8, padding=1_000_000)})

    tracemalloc.start()
    with open_conversations(str(file)) as opened:
        entry = opened.next()
        held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert entry
    assert entry.conversation
    assert all(files_in(entry.conversation.contents[seq]) for seq in range(1, 21))
    assert held_bytes < 1_000_000


@pytest.mark.slow
def test_a_missing_or_too_large_file_costs_only_itself(node: RunningNode, tmp_path: Path) -> None:
    half = png(8, 8, padding=FILE_BYTES_MAX * 2 // 3)
    files = {
        "file-large.png": png(8, 8, padding=FILE_BYTES_MAX),
        "file-huge.png": png(8, 8, padding=8 * FILE_BYTES_MAX),
        "file-half.png": half,
        "file-photo.png": PHOTO,
    }
    pointers = [f"sediment://file-{each}" for each in ("large", "photo", "gone", "huge")]
    later = [said(role, "sediment://file-half") for role in ("user", "assistant") * 3]
    file = export(tmp_path, [chatgpt(said("user", *pointers, "Look"), *later)], files)

    first, second = imported(node, file, "large"), imported(node, file, "large")

    assert page_files(node, "largec") == [*map(b64decode, [PHOTO, *[half] * 6])]
    assert window(node, "largec").count("[file not imported: ") == 3
    assert f"{LEFT_OUT}: 3\n" in first
    assert f"{LEFT_OUT}: 3\n" in second
    assert " 0 messages appended, 7 already existed" in second


@pytest.mark.slow
@pytest.mark.parametrize("had_files", [False, True])
def test_h4_messages_stay_as_they_are_whether_they_have_files_or_notes(
    node: RunningNode, tmp_path: Path, had_files: bool
) -> None:
    exports = [
        export(tmp_path / "a", [GPT_CHAT], {}),
        export(tmp_path / "b", [GPT_CHAT], GPT_FILES),
    ]
    imported(node, exports[had_files], f"{had_files}")
    before = window(node, f"{had_files}c")

    printed = imported(node, exports[not had_files], f"{had_files}")

    assert " 0 messages appended, 4 already existed" in printed
    assert (f"{LEFT_OUT}: 3\n" in printed) != had_files
    assert window(node, f"{had_files}c") == before


def asked(words: str) -> Json:
    return {"type": "message", "role": "user", "content": [text(words, "input_text")]}


DRAWN = codex_log(asked("Draw"), {"type": "image_generation_call", "result": PLOT}, asked("Nice"))


@pytest.mark.slow
def test_a_page_shows_the_images_that_a_model_has_made(node: RunningNode, tmp_path: Path) -> None:
    imported(node, write(tmp_path / "a.jsonl", DRAWN), "item")
    imported(node, write(tmp_path / "b.jsonl", open_webui(content=f"![a]({PLOT_URL})")), "text")

    assert page_files(node, "itemc") == [b64decode(PLOT)]
    assert page_files(node, "textc") == [b64decode(PHOTO), b64decode(PLOT)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "lines", "stored"),
    [
        ("dropped", DRAWN, [("user", ["Draw"]), ("user", ["Nice"])]),
        (
            "as-text",
            open_webui(content=f"Here: ![a]({PLOT_URL})"),
            [
                ("user", ["Plot it", "[file not imported: image]"]),
                ("assistant", [f"Here: ![a]({PLOT_URL})"]),
            ],
        ),
    ],
)
def test_h4_an_import_of_0_5_is_not_repeated(
    node: RunningNode, tmp_path: Path, prefix: str, lines: list[Json], stored: list[Any]
) -> None:
    messages = [{"role": role, "parts": [*map(text, texts)]} for role, texts in stored]
    send(f"{node.url}/v1/contexts/{prefix}c/messages?create=true", "POST", {"messages": messages})

    printed = imported(node, write(tmp_path / "chat.jsonl", lines), prefix)

    assert " 0 messages appended" in printed
    assert "Left out changes" not in printed
