"""Messages of every SDK come back equal, wherever they are read."""

from pathlib import Path
from typing import Any

import pytest

from context_windows.formats import FORMATS
from formats.conversations import conversations
from support.api.cluster_calls import call
from support.archive.archive_calls import metric
from support.disks.filled_nodes import QUICK, ask, wait_archived
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, run_command, running_node, three_nodes

SEEDS = range(5)
TALKS = {
    f"{format}-{seed}": next(conversations([seed], format)).messages
    for format in FORMATS
    for seed in SEEDS
}
ORDER = [(format, message) for name in TALKS for format in [name[:-2]] for message in TALKS[name]]
"""All messages with their formats. One context, `mixed`, has them all."""


def fill(node: RunningNode) -> None:
    for name, messages in TALKS.items():
        path = f"/contexts/{name}/messages?create=true&format={name[:-2]}"
        ask(node, path, "POST", {"messages": messages})
    for format, message in ORDER:
        path = f"/contexts/mixed/messages?create=true&format={format}"
        ask(node, path, "POST", {"message": without_id(message)})


def without_id(message: dict[str, Any]) -> dict[str, Any]:
    """The message without its id, which another message may have."""
    return {name: value for name, value in message.items() if name != "id"}


def check(node: RunningNode, more: str = "") -> None:
    """Read everything in the format in which it came."""
    for name, messages in TALKS.items():
        path = f"/contexts/{name}/messages?limit=1000&format={name[:-2]}{more}"
        assert own(ask(node, path)["messages"], name[:-2]) == messages, (name, more)
    for seq, (format, message) in enumerate(ORDER, 1):
        path = f"/contexts/mixed/messages?from_seq={seq}&limit=1&format={format}{more}"
        assert own(ask(node, path)["messages"], format) == [without_id(message)], (seq, more)


def own(messages: list[dict[str, Any]], format: str) -> list[dict[str, Any]]:
    """The messages without what the store adds to its own format."""
    if format != "parts":
        return messages
    return [{name: message[name] for name in ("role", "parts")} for message in messages]


@pytest.mark.slow
@pytest.mark.full
def test_w7_messages_are_equal_on_followers_after_restarts_and_from_the_archive(
    dsn: str, tmp_path: Path
) -> None:
    archive = {"CONTEXTSTORE_ARCHIVE_POSTGRES": dsn}
    with three_nodes(tmp_path, "--archive-flush-s", "0.05", **archive) as nodes:
        fill(nodes[0])
        for node in nodes:
            wait_until(lambda node=node: has_all(node), "the node to have all messages")
            check(node, "&consistency=local")

    trimmed = ("--archive-flush-s", "0.05", "--archive-tail-keep", "0")
    with three_nodes(tmp_path, *trimmed, **archive) as nodes:
        check(nodes[1])
        wait_archived(nodes[0], dsn)
        contexts = ask(nodes[0], "/contexts?limit=1000")["contexts"]
        archived = sum(context["archived_seq"] for context in contexts)
        wait_until(lambda: trimmed_count(nodes) >= archived, "all messages to be trimmed")
        check(nodes[2])

    with running_node(tmp_path / "restored", *QUICK) as node:
        words = ("archive", "restore", "--quiet", "--url", node.url)
        done = run_command(*words, timeout_s=300, **archive)
        assert done.returncode == 0, (done.stdout, done.stderr)
        check(node)


def has_all(node: RunningNode) -> bool:
    response = call(f"{node.url}/v1/contexts/mixed?consistency=local")[1]
    return bool(response.get("last_seq") == len(ORDER))


def trimmed_count(nodes: list[RunningNode]) -> float:
    return sum(metric(node, "archive_trimmed_messages_total") for node in nodes)
