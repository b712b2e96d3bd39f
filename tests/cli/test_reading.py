"""`contextstore list`, `show`, `tail` and `window` against a real node."""

import json
import signal
import subprocess
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import pytest

from context_node.cli.reading import message_text, window_texts
from support.api.cluster_calls import call
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import (
    COMMAND,
    RunningNode,
    clean_environment,
    run_command,
    running_node,
)

CALL = {"type": "tool_call", "tool_call_id": "c", "name": "find", "input": {"text": "x" * 500}}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("reading")) as running:
        settings = {"token_budget": 60, "metadata": {"user": "42", "title": "Orders"}}
        assert call(f"{running.url}/v1/contexts/chat", "PUT", settings)[0] == 201
        for number in range(1, 9):
            say(running, f"Question {number} about an order that has not come yet")
        yield running


def say(node: RunningNode, text: str, context: str = "chat", **more: Any) -> None:
    body = {"message": {"role": "user", "content": text, **more}}
    url = f"{node.url}/v1/contexts/{context}/messages?create=true"
    assert call(url, "POST", body)[0] == 201


def output(node: RunningNode, *arguments: str) -> str:
    result = run_command(*arguments, "--url", node.url)
    assert result.returncode == 0, result.stderr
    return result.stdout.decode()


@pytest.mark.slow
def test_a_conversation_ends_with_its_usage(node: RunningNode) -> None:
    usage = {"model": "m", "input_tokens": 1200, "cache_read_tokens": 1000, "output_tokens": 5}
    for text in ("Yes.", "No."):
        say(node, text, "paid", role="assistant", usage=usage)

    shown = output(node, "show", "paid")

    assert "m: 1,200 tokens in (1,000 cached), 5 out\nNo." in shown
    assert shown.endswith("Total for m: 2,400 tokens in (2,000 cached), 10 out\n")


@pytest.mark.slow
def test_contexts_are_found_by_id_and_metadata(node: RunningNode) -> None:
    assert "8 messages" in output(node, "list", "ch")
    assert "Orders" in output(node, "list", "--where", "user=42")
    assert output(node, "list", "--where", "user=43") == ""


def test_messages_are_found_in_one_conversation_and_in_many(node: RunningNode) -> None:
    say(node, "An \x1b[2J order of kiwis", "fruit")

    title, snippet, _ = output(node, "search", "kiwi", "--in", "fruit").splitlines()
    lines = output(node, "search", "kiwi", "order", "--where", "user=42", "--json").splitlines()

    assert title.startswith("fruit  #1  user") and snippet == "An \\x1b[2J order of kiwis"
    assert [json.loads(line)["context_id"] for line in lines] == ["chat"] * 3


def test_a_fork_without_a_title_is_listed_with_its_first_question(node: RunningNode) -> None:
    call(f"{node.url}/v1/contexts/chat/fork", "POST", {"metadata": {"title": None}})
    (line,) = output(node, "list", "--where", "forked_from=chat").splitlines()
    assert line.endswith("Question 1 about an order that has not come yet")


def test_a_conversation_is_shown_from_its_end_or_whole(node: RunningNode) -> None:
    end = output(node, "show", "chat", "--last", "2")
    assert "Question 6" not in end and "Question 7" in end and "Question 8" in end
    assert output(node, "show", "chat", "--all").count("Question") == 8


def test_a_window_says_what_left_it_and_why(node: RunningNode) -> None:
    plain, explained = output(node, "window", "chat"), output(node, "window", "chat", "--explain")
    assert "Question 1" not in plain and "Question 8" in plain and "──" not in plain
    assert "── #1 to #" in explained and "left out since version" in explained
    assert "because the window was full" in explained
    assert "Question 1" in output(node, "window", "chat", "--at", "1")


def test_a_missing_context_is_an_error_without_a_traceback(node: RunningNode) -> None:
    result = run_command("show", "nothing", "--url", node.url)
    assert result.returncode == 1
    assert result.stderr.decode().startswith("Error: There is no context with this id")


@pytest.mark.slow
def test_tail_prints_what_grows_once(node: RunningNode) -> None:
    say(node, "Hello", context="live")
    shown: list[str] = []
    process = subprocess.Popen(
        [*COMMAND, "tail", "live", "--url", node.url],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=clean_environment(PYTHONUNBUFFERED="1"),
        # If a shell runs the tests in the background, child processes inherit an ignored SIGINT.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    assert process.stdout is not None
    stream = process.stdout

    def read() -> None:
        while chunk := stream.read1(4096):  # type: ignore[attr-defined]
            shown.append(chunk.decode())

    reader = Thread(target=read)
    reader.start()
    try:
        wait_until(lambda: "Hello" in "".join(shown), "the first message")
        say(node, "It is", context="live", id="a", open=True)
        wait_until(lambda: "It is" in "".join(shown), "the beginning of the answer")
        say(node, "It is on", context="live", id="a", open=True)
        wait_until(lambda: "It is on" in "".join(shown), "the next revision")
        say(node, "It is on its way.", context="live", id="a")
        wait_until(lambda: "on its way." in "".join(shown), "the whole answer")
        process.send_signal(signal.SIGINT)
        process.wait(30)
    finally:
        process.kill()
        process.wait()
        reader.join()
        stream.close()
    assert "".join(shown).count("It is") == 1


def test_a_message_cannot_control_the_terminal() -> None:
    parts = [{"type": "text", "text": "\x1b]0;owned\x07 \x9b2J \u202eabc"}, CALL]
    message = {"role": "us\x1ber", "seq": 1, "parts": parts}
    text = message_text(message, is_unfolded=True)
    assert json.dumps(CALL["input"]) in text
    assert len(message_text(message, is_unfolded=False)) < 300
    for control in ("\x1b]", "\x07", "\x9b", "\u202e", "us\x1b"):
        assert control not in text


def test_a_window_shows_its_instructions_and_tools(node: RunningNode) -> None:
    settings = {"instructions": "Be brief.", "tools": [{"name": "ping"}]}
    assert call(f"{node.url}/v1/contexts/set", "PUT", settings)[0] == 201
    instructions, tools = window_texts(call(f"{node.url}/v1/contexts/set/context")[1], False)
    assert "7 tokens" in instructions and "Be brief." in instructions and "ping" in tools


def test_a_wrong_address_is_reported_at_once() -> None:
    nowhere = run_command("list", "--url", f"http://127.0.0.1:{free_port()}")
    assert nowhere.returncode == 2 and b"No node responds at" in nowhere.stderr
    malformed = run_command("show", "chat", "--url", "http://127.0.0.1:port")
    assert malformed.returncode == 2 and b"is not the URL of a node" in malformed.stderr


@pytest.mark.parametrize(
    ("command", "body"),
    [
        ("list", b'{"status": "ok"}'),  # The gateway's health check says this.
        ("list", b"[]"),
        ("show chat", b"<html>"),
        ("export --prefix a", b"{}"),
        ("cluster cordon n1", b"{}"),
    ],
)
def test_a_server_that_accepts_every_request_is_not_taken_for_a_node(
    command: str, body: bytes
) -> None:
    class Other(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body)

        def do_PATCH(self) -> None:
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Other) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}"
            result = run_command(*command.split(), "--url", url)
        finally:
            server.shutdown()

    assert result.returncode != 0 and b"not a Context Store node" in result.stderr


def test_a_list_is_asked_for_again_after_a_lost_response_and_a_503() -> None:
    statuses = [200, None, 503, 200]  # The first is that of the health check.

    class Flaky(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if status := statuses.pop(0):
                self.send_response(status)
                self.end_headers()
                is_check = self.path == "/health/live"
                page = {"contexts": [], "next_cursor": None}
                self.wfile.write(json.dumps({"status": "live"} if is_check else page).encode())

    with HTTPServer(("127.0.0.1", 0), Flaky) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            result = run_command("list", "--url", f"http://127.0.0.1:{server.server_port}")
        finally:
            server.shutdown()

    assert (result.returncode, statuses) == (0, [])
    assert b"No contexts yet." in result.stderr
