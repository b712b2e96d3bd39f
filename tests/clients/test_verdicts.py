"""`Withdrawn` counts inside real frameworks, behind their wrappers, and while the store is away."""

import asyncio
import json
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from clients.test_agent_recipes import DONE, App, app, asking, calling, started
from contextstore import AsyncStore, Context, Rejected, Store, Withdrawn
from formats.provider import Answer
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, running_node
from support.pages.tabs import read_page
from support.requests.scripts import Model, call, question, seen_in

__all__ = ["app", "started"]

VALIDATOR = """
from contextstore import Withdrawn

@agent.output_validator
def validate(output):
    if "Rude" in output:
        raise Withdrawn("That's not fit to show.")
    return output
"""


def assert_withdrawn(app: App, chat: Context, outcome: dict[str, str], words: str) -> None:
    shown = read_page(chat)["messages"][-1]
    app.respond(chat, 1, DONE, question=asking("And now?"))

    assert outcome["error"] == repr(Withdrawn("That's not fit to show."))
    assert (shown["parts"], shown["metadata"]["error"]) == ([], "That's not fit to show.")
    assert app.times_sent(words) == 0


def test_a_verdict_in_a_frameworks_tool_withdraws_the_answer(app: App, chat: Context) -> None:
    app.script[:] = [calling("secret"), DONE]  # A framework may ask again before it is cancelled.
    job = {"chat": chat.id, "code": app.recipe.code, "format": app.recipe.format}

    (outcome,) = app.workers[0].ask([job | {"question": asking("Where?")}])

    assert_withdrawn(app, chat, outcome, "Let me look.")


def test_a_verdict_in_an_output_validator_withdraws_the_answer(app: App, chat: Context) -> None:
    if app.recipe.framework != "pydantic_ai":
        pytest.skip("Only Pydantic AI has output validators.")
    code = app.recipe.code + VALIDATOR

    outcome = app.respond(chat, 0, Answer("So.", "Rude."), question=asking("Well?"), code=code)

    assert_withdrawn(app, chat, outcome, "Rude")


def wrapped(verdict: Exception) -> Exception:
    error = RuntimeError("The run has failed.")
    error.__cause__ = verdict
    return ExceptionGroup("In a task group", [OSError(), error])


@pytest.mark.parametrize("where", ["guard", "passages", "ask", "run_tool"])
@pytest.mark.sampled
def test_a_wrapped_verdict_counts_in_any_function(chat: Context, where: str) -> None:
    def objecting(_: object) -> None:
        raise wrapped(Rejected("No."))

    functions = {"ask": Model(call(1)), "run_tool": lambda _: "Paid", where: objecting}
    answer = chat.respond(question(1), **functions).result()
    chat.respond(question(2), later := Model()).result()

    assert (answer.text, answer.ending, repr(answer.error)) == ("", "failed", "Rejected('No.')")
    assert "Question 1" not in seen_in(later.windows[0])


@pytest.mark.parametrize("returned", [False, "It is spam.", {"flagged": True}])
def test_a_guard_that_returns_its_verdict_fails_the_answer(chat: Context, returned: object) -> None:
    answer = chat.respond(question(1), model := Model(), guard=lambda _: returned).result()

    assert (answer.ending, type(answer.error), model.windows) == ("failed", TypeError, [])


@pytest.mark.slow
@pytest.mark.full
def test_a_verdict_waits_for_the_store(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    port, is_down, has_objected = str(free_port()), threading.Event(), threading.Event()

    def ask(_: object) -> object:
        yield {"role": "assistant", "content": "Rude."}
        is_down.wait(60)
        has_objected.set()
        raise Withdrawn("No.")

    with Store(f"http://127.0.0.1:{port}", retry_s=0.1) as store:
        chat, arguments = store.context("chat"), ("--port", port, "--shards", "2")
        with running_node(tmp_path, *arguments):
            reply = chat.respond(question(1), ask)
            wait_until(lambda: "Rude" in json.dumps([*chat.history()]), "the text")
        is_down.set()
        assert has_objected.wait(60)
        with running_node(tmp_path, *arguments):
            assert str(reply.result().error) == "No."
            shown = read_page(chat)["messages"][-1]

    assert (shown["parts"], shown["metadata"]["error"]) == ([], "No.")
    assert "was not stored" not in caplog.text


def test_a_verdict_that_ask_has_swallowed_withdraws_its_last_words(chat: Context) -> None:
    def ask(window: object) -> str:
        with suppress(Withdrawn):
            raise Withdrawn("No.")
        return "Rude."

    answer = chat.respond(asking("Well?"), ask).result()

    assert isinstance(answer.error, Withdrawn) and "Rude" not in str(chat.window("openai").messages)


def test_a_shared_batch_of_checks_withdraws_only_the_answer_that_it_objects_to(
    node: RunningNode, chat: Context
) -> None:
    async def answer_both() -> list[str]:
        batch, has_begun = asyncio.Queue[tuple[str, asyncio.Future[None]]](), asyncio.Event()

        async def judge() -> None:
            for text, result in reversed([await batch.get(), await batch.get()]):
                result.set_exception(Withdrawn(text)) if "Rude" in text else result.set_result(None)

        async def answer(client: AsyncStore, text: str) -> str:
            async def ask(window: object) -> str:
                if not has_begun.is_set():  # The task inherits the first answer's context.
                    tasks.create_task(judge())
                    has_begun.set()
                batch.put_nowait((text, result := asyncio.get_running_loop().create_future()))
                await result
                return text

            reply = await client.context(f"{chat.id}-{text}").respond(asking("Well?"), ask)
            return (await reply.result()).text

        async with AsyncStore(node.url) as client, asyncio.TaskGroup() as tasks:
            first = tasks.create_task(answer(client, "Fine"))
            await has_begun.wait()
            second = tasks.create_task(answer(client, "Rude"))
        return [first.result(), second.result()]

    assert asyncio.run(answer_both()) == ["Fine", ""]


def test_a_verdict_in_another_chat_stays_there(store: Store, chat: Context) -> None:
    def reject(message: object) -> None:
        raise Rejected("No.")

    def ask(window: object) -> str:
        inner = store.context(f"{chat.id}-inner").respond(asking("Bad"), ask, guard=reject)
        return type(inner.result().error).__name__

    assert chat.respond(asking("Well?"), ask).result().text == "Rejected"
