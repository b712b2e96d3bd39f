"""A result never fails its turn. Each scenario runs through every way to write an app."""

import re
from dataclasses import replace
from hashlib import sha256

import pytest

from support.machine.waiting import wait_until
from support.turns.chats import UNKNOWN, Chat
from turns.test_tool_scenarios import Site, chat, ended, running_tool, site

__all__ = ["chat", "site"]

CLIENTS = ["python", "python-respond", "typescript", "respond"]
MARK = re.compile(r"…\n\[\.\.\. (\d+) of (\d+) bytes omitted; .* file ([0-9a-f]{64}) \.\.\.\]\n…")


def log(size: int, name: str = "A") -> str:
    line = 'He said "grüß dich" \\ [ok] {😀}\n'
    return f"{name} begins.\n{line * (size // len(line.encode()))}{name} ends."


def check_excerpt(chat: Chat, line: str, whole: str) -> None:
    """The line of a window has both ends of the result, and names the file with all of it."""
    beginning, omitted, size, name, end = MARK.split(line.removeprefix("tool: "))
    assert whole.startswith(beginning) and whole.endswith(end)
    assert 16_000 < len(beginning.encode()) < 17_000 and 16_000 < len(end.encode()) < 17_000
    assert int(size) == len(whole.encode()) == int(omitted) + len((beginning + end).encode())
    assert name == sha256(whole.encode()).hexdigest()
    assert sha256(chat.http.get(f"{chat.id}/files/{name}").content).hexdigest() == name


def roomy(chat: Chat) -> None:
    """Let the window have whole excerpts."""
    chat.ask("PUT", token_budget=200_000)


@pytest.mark.parametrize(
    "size", [1_100_000, pytest.param(6_000_000, marks=[pytest.mark.slow, pytest.mark.full])]
)
def test_h11_a_large_result_is_kept_whole_and_the_model_reads_its_ends(chat: Chat, size: int):
    roomy(chat)
    sent = chat.send("Read the log")

    running_tool(chat).finish(whole := log(size))
    (call := chat.model()).finish("Done.")

    assert sent.result(60) == ended("completed", "Done.")
    assert call.window[:2] == ["user: Read the log", "call"] and len(call.window) == 3
    check_excerpt(chat, call.window[2], whole)
    assert chat.talk("And?", "Yes.")[:3] == call.window


@pytest.mark.slow
def test_h11_results_that_are_too_large_together_are_all_kept(chat: Chat):
    chat.ask("PUT", token_budget=1_000_000)
    sent, call = chat.send("Read both"), chat.model()
    for name in "AB":
        call.add_call(arguments=f'{{"log": "{name}"}}')
    call.finish(reason="tool_calls")

    for _ in "AB":
        (tool := chat.tool()).finish(log(600_000, tool.body["log"]))
    chat.model().finish("Done.")

    assert sent.result(60) == ended("completed", "Done.")
    results = [line for line in chat.page() if line.startswith("tool: ")]
    for name, line in zip("AB", results, strict=True):
        if line != f"tool: {log(600_000, name)}":  # Only the AI SDK has both in one message.
            check_excerpt(chat, line, log(600_000, name))


@pytest.mark.slow
def test_h11_a_large_result_that_comes_after_a_stop_is_kept(chat: Chat):
    roomy(chat)
    sent, tool = chat.send("Read the log"), running_tool(chat)
    chat.ask("POST", "/stop")
    assert UNKNOWN in chat.page()

    tool.finish(whole := log(1_100_000))

    assert sent.result(60)["ending"] == "stopped"
    wait_until(lambda: UNKNOWN not in chat.page(), "the late result", every_s=0.02)
    check_excerpt(chat, chat.talk("And?", "Yes.")[2], whole)


@pytest.mark.slow
def test_h11_a_large_result_of_a_worker_that_was_cut_off_is_kept(chat: Chat, site: Site):
    roomy(chat)
    blocked, tool = chat.send("Read the log", app=site.gated), running_tool(chat)
    site.cut_off(chat)
    chat.talk("Hello?", "Hi.")

    site.reconnect()
    tool.finish(whole := log(1_100_000))

    assert blocked.result(60)["ending"] == "abandoned"
    wait_until(lambda: UNKNOWN not in chat.page(), "the late result", every_s=0.02)
    check_excerpt(chat, chat.talk("And?", "Yes.")[2], whole)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("site", CLIENTS, indirect=True)
@pytest.mark.parametrize("size", [1_100_000, 6_000_000], ids=["file", "request"])
def test_h11_a_result_beyond_the_limit_is_cut(
    chat: Chat, site: Site, size: int, monkeypatch: pytest.MonkeyPatch
):
    environment = site.node.api.server.environment
    monkeypatch.setattr(environment, "limits", replace(environment.limits, file_bytes_max=1 << 20))
    roomy(chat)
    sent = chat.send("Read the log")

    running_tool(chat).finish(log(size))
    (call := chat.model()).finish("Done.")

    assert sent.result(60) == ended("completed", "Done.")
    result = call.window[2]
    assert result.startswith("tool: A begins.") and result.endswith("A ends.")
    assert "characters omitted, and not stored" in result and len(result) < 33_000
