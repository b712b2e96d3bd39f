"""A pause shrinks a window only if `cache_lifetime_s` asks for it."""

from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from context_windows import InvalidInputError, fit
from contextstore import Store
from support.nodes.processes import running_node
from support.releases.paused_chat import BUDGET, SPEECH
from support.releases.paused_chat import MESSAGES as TYPOS

FOR_AGENTS: Any = {"strategy": "auto", "config": {"cache_lifetime_s": 300}}
THANKS = [{**TYPOS[0], "content": "Thanks."}, {**TYPOS[1], "content": "My pleasure."}]
MESSAGES = [*TYPOS[:2], *THANKS, TYPOS[2]]
"""The speech is not in the last exchange, which would stay whole in any case."""


def fitted(messages: list[Any], policy: Any) -> list[Any]:
    return fit(messages, model="gpt-5.2", budget=BUDGET, policy=policy).messages


def test_a_person_who_stops_to_think_loses_nothing() -> None:
    assert all(SPEECH in str(fitted(each, "auto")) for each in (TYPOS, MESSAGES))
    assert SPEECH not in str(fitted(MESSAGES, FOR_AGENTS))


@pytest.mark.slow
def test_w12_a_new_node_agrees_and_ending_the_option_brings_messages_back(tmp_path: Path) -> None:
    with running_node(tmp_path, "--shards", "2") as node, Store(node.url) as store:
        for name, policy in (("chat", "auto"), ("agent", FOR_AGENTS)):
            chat = store.context(name, model="gpt-5.2", budget=BUDGET, policy=policy)
            for message in MESSAGES:
                chat.append(message)
            assert chat.window("openai").messages == fitted(MESSAGES, policy)
            chat.update(policy={"strategy": "auto", "config": {"cache_lifetime_s": 0}})
            assert SPEECH in str(chat.window("openai").messages)


@pytest.mark.parametrize(
    ("column", "written"),
    [
        ("created_at", lambda time: time),
        ("created_at", lambda time: time.replace(tzinfo=None)),
        ("createdAt", datetime.isoformat),
        ("timestamp", datetime.timestamp),
        ("sent_at", lambda time: int(1000 * time.timestamp())),
    ],
)
def test_fit_takes_times_from_the_usual_columns(
    column: str, written: Callable[[datetime], object]
) -> None:
    rows: list[dict[str, Any]] = [dict(message) for message in MESSAGES]
    for row in rows:
        row[column] = written(datetime.fromisoformat(row.pop("inserted_at")))

    assert fitted(rows, FOR_AGENTS) == fitted(MESSAGES, FOR_AGENTS)
    assert column in rows[0]


def test_a_column_without_a_time_is_an_error() -> None:
    with pytest.raises(InvalidInputError, match=r"messages\[0\].created_at is 'soon'"):
        fitted([{"role": "user", "content": "Hi", "created_at": "soon"}], FOR_AGENTS)
