"""The comparison with what teams build runs, and finds wrong responses."""

import asyncio
import contextlib
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from aiohttp.typedefs import Handler

from support.archive.postgres import programs
from support.formats.datasets import SAMPLE
from support.nodes.contextstore_process import clean_environment

BENCH = Path(__file__).resolve().parents[2] / "bench"


@pytest.fixture(autouse=True)
def modules(monkeypatch: pytest.MonkeyPatch) -> None:
    for folder in ("cluster", "node", "peers", "peers/stores", "report"):
        monkeypatch.syspath_prepend(str(BENCH / folder))


def window(*indexes: int) -> bytes:
    return b" ".join(b"turn-1798055000000000-%04d text" % index for index in indexes)


@pytest.mark.parametrize(
    ("indexes", "found"),
    [
        ((0, 1, 2), ""),
        ((0, 2), "has 2 of 3 messages"),
        ((0, 1, 1, 2), "has 1 messages twice"),
        ((0, 2, 1), "has its messages in another order"),
    ],
)
def test_a_lost_a_doubled_and_a_moved_message_are_found(
    indexes: tuple[int, ...], found: str
) -> None:
    from measuring import problem

    assert problem(window(*indexes), 3) == found


class MemoryStore:
    """A store that can lose one append in nine."""

    def __init__(self, is_forgetful: bool) -> None:
        self._chats: defaultdict[str, list[Any]] = defaultdict(list)
        self._appends = 0
        self._is_forgetful = is_forgetful

    async def append(self, chat: str, messages: list[Any]) -> object:
        self._appends += 1
        if not (self._is_forgetful and self._appends % 9 == 0):
            self._chats[chat] += messages
        return {}

    async def window(self, chat: str) -> list[Any]:
        return self._chats[chat]


async def with_server(store: MemoryStore, work: Callable[[str], None]) -> None:
    """Serve a store with the app of the benchmark while `work` runs in a thread with its URL. The
    first append is refused as by an overloaded node, which is no wrong response."""
    import app

    refusals = [{"error": "overloaded"}]

    @web.middleware
    async def refuse_once(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.method == "POST" and refusals:
            return web.json_response(refusals.pop(), status=503, headers={"Retry-After": "1"})
        return await handler(request)

    application = web.Application(middlewares=[refuse_once])
    application.add_routes(app.routes(store))
    async with TestServer(application) as server:
        await asyncio.to_thread(work, str(server.make_url("")).rstrip("/"))


needs_go = pytest.mark.skipif(shutil.which("go") is None, reason="needs Go: https://go.dev/doc")


@pytest.mark.slow
@needs_go
@pytest.mark.parametrize("is_forgetful", [False, True])
def test_a_system_that_loses_an_append_gets_no_figures(is_forgetful: bool) -> None:
    from conversations import LOADS
    from measuring import Chats, WrongResponse
    from peer_builds import build
    from stacks import Stack

    build("chats")
    (turns,) = (load for load in LOADS if load.name == "an agent's turn, 32 at once")

    def play(url: str) -> None:
        chats = Chats(Stack("a system", url), turns)
        chats.fill("first")
        assert chats.turn(0.1).rate > 0

    outcome = pytest.raises(WrongResponse) if is_forgetful else contextlib.nullcontext()
    with outcome:
        asyncio.run(with_server(MemoryStore(is_forgetful), play))


@pytest.mark.slow
@needs_go
def test_the_report_has_a_table_and_a_picture_for_each_load(tmp_path: Path) -> None:
    page = report(tmp_path, "appends", "--loads", "append 1 ", "32 at once", "--turns", "2")
    assert "### Append 1 message" in page
    assert "### An agent's turn, 32 at once" in page
    assert count_our_bars(tmp_path / "one-node.svg") == 2


@pytest.mark.slow
def test_the_step_leads_the_report_and_leaves_its_other_parts(tmp_path: Path) -> None:
    programs()  # skips the test without Postgres
    (tmp_path / "report.md").write_text("## Three nodes\n\nEarlier figures.\n")
    options = ["--sizes", "7k", "--formats", "gemini", "--turns", "1", "--data", str(SAMPLE)]
    options += ["--ways", "asyncio", "typescript", "kept-rows"]
    page = report(tmp_path, "step", *options)
    assert page.index("| `gemini` | a table whose app keeps its rows |") < page.index(
        "Earlier figures."
    )
    assert count_our_bars(tmp_path / "step.svg") == 2


def report(folder: Path, part: str, *options: str) -> str:
    command = [sys.executable, str(BENCH / "report" / "report.py"), "--parts", part, *options]
    command += ["--systems", "Context Store", "--seconds", "0.1", "--page", f"{folder}/report.md"]
    done = subprocess.run(
        command, capture_output=True, text=True, env=clean_environment(), timeout=240, check=False
    )
    assert done.returncode == 0, done.stderr
    return (folder / "report.md").read_text()


def count_our_bars(picture: Path) -> int:
    root = ElementTree.parse(picture).getroot()
    return len(root.findall(".//{http://www.w3.org/2000/svg}rect[@class='ours']"))
