"""The Python client names who pays, passes limits, and reads what was used."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from contextstore import (
    AsyncStore,
    ChatRequest,
    Context,
    InvalidRequest,
    Limit,
    LimitReached,
    Store,
    Usage,
    Window,
)
from contextstore.core.accounts import Period, start_of
from support.clients.periods import PERIODS
from support.machine.manual import block_with
from support.nodes.processes import RunningNode, running_node

PAGE = "docs/using/plans.md"
TWO_A_DAY = [Limit(answers=2, since=datetime.now(UTC) - timedelta(days=1))]


def question(id: str) -> dict[str, Any]:
    return {"id": id, "role": "user", "content": "Where is my order?"}


def ask(_: Window[Any]) -> Iterator[object]:
    yield "On its way."
    yield Usage(1_000_000, 100_000, "gpt-5.2")


@pytest.mark.parametrize(("per", "zone", "now", "start"), PERIODS)
def test_a_period_begins_by_the_calendar_of_its_zone(
    per: Period, zone: str, now: str, start: str
) -> None:
    assert start_of(per, None, zone, datetime.fromisoformat(now)) == datetime.fromisoformat(start)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"per": "day"}, "exactly one"),
        ({"answers": 1, "tokens": 1, "per": "day"}, "exactly one"),
        ({"answers": 1}, "either per"),
        ({"answers": 1, "per": "day", "since": datetime.now(UTC)}, "either per"),
        ({"answers": 1, "since": datetime.now(UTC).replace(tzinfo=None)}, "time zone"),
        ({"answers": 1, "per": "daily"}, "one of hour"),
        ({"answers": 1, "per": "day", "time_zone": "Europe"}, "no time zone"),
    ],
)
def test_a_wrong_limit_is_refused_where_it_is_made(fields: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Limit(**fields)


@pytest.mark.parametrize("language", ["python", "ts"])
def test_a_plan_takes_at_most_ten_lines(language: str) -> None:
    lines = block_with("report.limits", PAGE, language).splitlines()

    assert len([line for line in lines if line]) <= 10


@pytest.mark.slow
async def test_the_manuals_plan_holds_and_says_what_is_left(
    node: RunningNode, capsys: pytest.CaptureFixture[str]
) -> None:
    async def ask_cheaply(_: Window[Any]) -> Any:
        usage = {"model": "gpt-5.2", "input_tokens": 1_000_000, "output_tokens": 100_000}
        return {"role": "assistant", "content": "On its way.", "usage": usage}

    async with AsyncStore(node.url) as store:
        app: dict[str, Any] = {"store": store, "ask": ask_cheaply, "Limit": Limit}
        exec(block_with("what_is_left", PAGE, "python"), app)

        async def answers(user: str, count: int) -> None:
            for number in range(count):
                chat = store.context(f"{user}-{number}")
                await (await app["answer"](chat, question("q"), user, "acme")).result()

        await answers("ann", 50)
        assert await app["what_is_left"]("ann", "acme") == [0, 50]
        with pytest.raises(LimitReached, match="your limit of 50 answers"):
            await answers("ann", 51)
        with pytest.raises(LimitReached, match="spending limit"):
            await answers("bob", 50)
        assert await app["what_is_left"]("bob", "acme") == [33, 0]

        report = block_with("for row in report.rows", PAGE, "python").replace("\n", "\n    ")
        exec(f"async def report():\n    {report}", app)
        await app["report"]()
    assert capsys.readouterr().out == "ann 50 55000000 150.0\nbob 17 18700000 51.0\n"


@pytest.mark.slow
def test_a_refusal_stores_nothing_and_tells_a_page_why(store: Store, chat: Context) -> None:
    for id in "a", "b":
        chat.respond(question(id), ask, owner="cy", limits=TWO_A_DAY).result()
    posted = {"message": {"id": "c", "role": "user", "parts": [{"type": "text", "text": "More"}]}}

    with pytest.raises(LimitReached) as refusal:
        chat.respond(ChatRequest(posted), ask, owner="cy", limits=TWO_A_DAY)
    with pytest.raises(LimitReached):
        store.open_chat("cy-new", "cy", "create").turn(question("d"), limits=TWO_A_DAY)

    (limit,) = refusal.value.limits
    assert (limit.answers, limit.used, limit.left, refusal.value.page_status) == (2, 2, 0, 429)
    assert chat.info().last_seq == 4
    assert not chat.respond(question("b"), ask, owner="cy", limits=TWO_A_DAY).result().is_new


@pytest.mark.slow
def test_a_question_that_has_waited_counts_once(store: Store, chat: Context) -> None:
    may_answer = Event()

    def ask_slowly(window: Window[Any]) -> Iterator[object]:
        assert may_answer.wait(30)
        yield from ask(window)

    options: dict[str, Any] = {"owner": "di", "account": "queue", "limits": TWO_A_DAY}
    replies = [chat.respond(question(id), ask_slowly, **options) for id in "ab"]
    may_answer.set()

    assert [reply.result().ending for reply in replies] == ["completed", "completed"]
    total = store.usage(account="queue").total
    assert (total.answers, total.input_tokens) == (2, 2_000_000)


@pytest.mark.slow
def test_usage_outlives_chats_until_it_is_erased(store: Store, chat: Context) -> None:
    def answers(**selector: Any) -> int:
        return store.usage(account=7, **selector).total.answers

    chat.respond(question("a"), ask, owner="eve", account=7).result()
    store.erase(metadata={"user": "eve"}, keep_usage=True)
    assert (answers(user="eve"), answers()) == (1, 1)
    store.erase(metadata={"user": "eve"})
    assert (answers(user="eve"), answers()) == (0, 1)
    assert store.erase_account(7)
    assert (answers(), store.erase_account(7)) == (0, False)


@pytest.mark.slow
def test_a_store_with_a_prefix_reads_and_erases_what_it_has_used(tmp_path: Path) -> None:
    with running_node(tmp_path) as node, Store(node.url, prefix="shop:") as store:
        store.context("a").respond(question("a"), ask, owner="ann", account="acme").result()
        assert store.usage(account="acme").total.answers == 1
        assert store.erase_account("acme")


@pytest.mark.slow
def test_a_missing_user_or_price_is_an_error(store: Store, chat: Context) -> None:
    with pytest.raises(ValueError, match="must not be None"):
        store.usage(user=None)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="must not be None"):
        store.usage(account=None)
    with pytest.raises(TypeError, match="list of Limit"):
        chat.respond(question("a"), ask, limits=iter([Limit(answers=0, per="day")]))
    with pytest.raises(InvalidRequest, match="needs prices"):
        chat.respond(question("a"), ask, limits=[Limit(cost=1, per="day")])


@pytest.mark.slow
def test_an_answer_has_its_id_its_sender_and_its_usage(chat: Context) -> None:
    answer = chat.respond(question("a"), ask, owner="fay").result()
    repeated = chat.respond(question("a"), ask, owner="fay").result()

    assert (answer.sender, answer.usage) == ("fay", Usage(1_000_000, 100_000, "gpt-5.2"))
    assert (repeated.id, repeated.usage, answer.usage_estimated) == (answer.id, answer.usage, False)
    assert answer.id is not None and chat.message(answer.id).seq == 2


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["completed", "failed", "stopped"])
def test_an_answer_without_a_report_has_the_stores_estimate(chat: Context, ending: str) -> None:
    def ask_without_usage(_: Window[Any]) -> Iterator[str]:
        yield "It is on its way."
        if ending == "failed":
            raise ConnectionError
        if ending == "stopped":
            chat.stop()

    answer = chat.respond(question("a"), ask_without_usage).result()

    stored = chat.message(2).usage or {}
    assert (answer.ending, answer.usage_estimated) == (ending, True)
    assert answer.usage == Usage(**stored) and stored["input_tokens"] > 0
