"""`contextstore import --previous` removes what the old app's users have deleted in between."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from support.api.cluster_calls import send
from support.formats.datasets import ROOT
from support.nodes.processes import RunningNode, run_command, running_node

pytestmark = pytest.mark.slow  # Each import is a process.

Chats = dict[str, list[str]]
(RECIPE,) = re.findall(
    r"^contextstore (import .* --previous .*)$",
    (ROOT / "docs/using/moving.md").read_text("utf-8"),
    re.MULTILINE,
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("data"), "--shards", "1") as running:
        yield running


class Move:
    """The two imports of the manual's recipe. Each test has its own prefix."""

    def __init__(self, node: RunningNode, folder: Path) -> None:
        self.url, self.folder, self.prefix = node.url, folder, f"{folder.name}:"

    def write(self, name: str, chats: Chats) -> None:
        lines = []
        for chat_id, texts in chats.items():
            messages = [
                {"role": "assistant" if position % 2 else "user", "content": text}
                for position, text in enumerate(texts)
            ]
            lines.append(json.dumps({"id": chat_id, "user": "ann", "messages": messages}) + "\n")
        (self.folder / name).write_text("".join(lines))

    def run(self, command: str) -> CompletedProcess[bytes]:
        words = [
            str(self.folder / word) if word.endswith(".jsonl") else word
            for word in shlex.split(command)
        ]
        return run_command(*words, "--url", self.url, "--prefix", self.prefix)

    def begin(self, first: Chats, final: Chats) -> None:
        self.write("first.jsonl", first)
        self.write("final.jsonl", final)
        assert self.run("import first.jsonl").returncode == 0

    def contexts(self) -> dict[str, dict[str, object]]:
        listed = send(f"{self.url}/v1/contexts?status=any&prefix={self.prefix}")["contexts"]
        return {context["id"].removeprefix(self.prefix): context for context in listed}

    def stored(self) -> Chats:
        """The texts of all branches."""
        chats: Chats = {}
        for chat_id in self.contexts():
            page = send(f"{self.url}/v1/contexts/{self.prefix}{chat_id}/messages?branch=all")
            chats[chat_id] = [message["parts"][0]["text"] for message in page["messages"]]
        return chats


@pytest.fixture
def move(node: RunningNode, tmp_path: Path) -> Move:
    return Move(node, tmp_path)


def test_the_store_ends_with_what_the_old_app_has_when_it_stops(move: Move) -> None:
    first = {
        "deleted": ["Am I ill?", "See a doctor."],
        "cut": ["Hi", "Hello", "My PIN is 1234", "Noted."],
        "edited": ["I am in Oslo", "Nice.", "Thanks"],
        "grown": ["Hi", "Hello"],
    }
    final = {
        "cut": ["Hi", "Hello"],
        "edited": ["I am in Rome", "Nice.", "Thanks", "Welcome."],
        "grown": ["Hi", "Hello", "Bye"],
        "new": ["Hi"],
    }
    move.begin(first, final)
    incarnation = move.contexts()["grown"]["incarnation"]

    assert b"Would first purge 3 contexts" in move.run(f"{RECIPE} --dry-run").stdout
    assert move.stored() == first

    done = move.run(RECIPE)

    assert done.returncode == 0, done.stderr
    assert b"Purged 3 contexts" in done.stdout
    assert move.stored() == final
    assert move.contexts()["grown"]["incarnation"] == incarnation
    assert move.run(RECIPE).returncode == 0
    assert move.stored() == final


def test_a_chat_with_messages_from_elsewhere_is_kept(move: Move) -> None:
    move.begin({"used": ["Hi", "Hello"], "other": ["Hi"]}, {"other": ["Hi"]})
    message = {"role": "user", "content": "Only the store has this."}
    send(f"{move.url}/v1/contexts/{move.prefix}used/messages", "POST", {"message": message})

    done = move.run(RECIPE)

    assert f"Kept {move.prefix}used".encode() in done.stderr
    assert move.stored()["used"] == ["Hi", "Hello", message["content"]]


def test_a_damaged_line_is_not_taken_for_a_deletion(move: Move) -> None:
    chats = {"whole": ["Hi"], "damaged": ["Hello"]}
    move.begin(chats, chats)
    final = move.folder / "final.jsonl"
    final.write_bytes(final.read_bytes()[:-10])

    done = move.run(RECIPE)

    assert done.returncode == 2 and b"nothing was changed" in done.stderr
    assert move.stored() == chats
