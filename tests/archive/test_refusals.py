"""A remedy is optional, so a refused answer fails promptly while the archive is unreachable."""

import time
from pathlib import Path

import pytest

from contextstore import Store
from support.archive.archive_calls import metric
from support.archive.postgres import PostgresServer
from support.machine.waiting import wait_until
from support.nodes.processes import running_node
from support.requests.scripts import Model, Refused, question

pytestmark = [pytest.mark.slow, pytest.mark.full]


def test_a_refused_answer_does_not_wait_for_the_archive(
    own: PostgresServer, tmp_path: Path
) -> None:
    words = "--archive-flush-s", "0.05", "--archive-tail-keep", "2"
    environment = {"CONTEXTSTORE_ARCHIVE_POSTGRES": own.dsn}
    with running_node(tmp_path, *words, **environment) as node, Store(node.url) as store:
        chat = store.context("talk", policy={"strategy": "last_n", "config": {"limit": 2}})
        for number in range(10):
            chat.respond(question(number), Model()).result()
        wait_until(lambda: metric(node, "archive_trimmed_messages_total") >= 16, "a trim")
        node.stop()  # A restart empties the cache.
    own.stop()

    with running_node(tmp_path, *words, **environment) as node, Store(node.url) as store:
        chat, began_s = store.context("talk"), time.monotonic()
        errors = "Your prompt was flagged.", "We do not like this.", "We do not like this."
        answers = [
            chat.respond(question(20 + number), Model(Refused(error))).result()
            for number, error in enumerate(errors)
        ]

        assert time.monotonic() - began_s < 30
        assert [(answer.ending, type(answer.error)) for answer in answers] == [
            ("failed", Refused)
        ] * 3
        assert chat.message(26).metadata["refused"] == "unknown"
        assert chat.respond(question(30), Model()).result().ending == "completed"
        assert metric(node, "archive_cold_failures_total") > 0
