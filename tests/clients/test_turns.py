"""A turn is asked once and answered once, however often it is tried."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import anyio
import httpx
import pytest

import contextstore
from contextstore import AsyncStore, Context, Store
from contextstore.core.turns import answer_in
from support.nodes.contextstore_process import RunningNode

QUESTION = {"id": "m1", "role": "user", "content": "Is it warm in Oslo?"}
CALL = {
    "role": "assistant",
    "content": None,
    "tool_calls": [
        {"id": "c1", "type": "function", "function": {"name": "weather", "arguments": "{}"}}
    ],
}
RESULT = {"role": "tool", "tool_call_id": "c1", "content": "-3"}
ANSWER = {"role": "assistant", "content": "No."}


def test_many_tries_at_once_ask_the_model_once(node: RunningNode, chat: Context) -> None:
    asked: list[list[Any]] = []
    answers: list[str] = []

    def attempt() -> None:
        with Store(node.url) as store:
            turn = store.context(chat.id).turn(QUESTION)
            while turn.answer is None:
                messages = store.context(chat.id).window("openai").messages
                asked.append(messages)
                turn.append(*([ANSWER] if len(messages) > 1 else [CALL, RESULT]))
            answers.append(turn.answer)

    workers = [threading.Thread(target=attempt) for _ in range(8)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    attempt()

    assert answers == ["No."] * 9
    assert [len(messages) for messages in asked] == [1, 3]
    assert chat.info().last_seq == 4


def test_a_turn_stays_answered_when_the_chat_goes_on(chat: Context) -> None:
    chat.turn(QUESTION).append(ANSWER)
    second = chat.turn({**QUESTION, "id": "m2"})
    assert second.answer is None
    first = chat.turn(QUESTION)
    assert (first.answer, len(first.messages)) == ("No.", 1)


def test_two_questions_at_once_get_their_own_answers(chat: Context) -> None:
    first, second = chat.turn(QUESTION), chat.turn({**QUESTION, "id": "m2"})
    first.append(ANSWER)
    assert second.answer is None
    second.append({**ANSWER, "content": "Yes."})
    assert (chat.turn(QUESTION).answer, first.answer, second.answer) == ("No.", "No.", "Yes.")
    assert chat.turn({**QUESTION, "id": "m2"}).answer == "Yes."


def test_a_turn_whose_worker_died_is_taken_over(chat: Context) -> None:
    dead = chat.turn(QUESTION, answer_s=0.5)
    dead.append(CALL)

    second = chat.turn(QUESTION, answer_s=0.5)
    assert second.answer is None
    second.append(RESULT)
    with pytest.raises(contextstore.TurnTaken):
        dead.append({**RESULT, "content": "-4"})
    second.append(ANSWER)

    assert chat.turn(QUESTION).answer == "No."
    assert chat.info().last_seq == 4


def test_a_turn_whose_worker_failed_goes_on_at_once(chat: Context) -> None:
    """The next worker does not wait for `answer_s`, which is two minutes."""
    for message in (CALL, RESULT, None):
        with pytest.raises(ZeroDivisionError), chat.turn(QUESTION) as turn:
            if message is not None:
                turn.append(message)
            raise ZeroDivisionError
    with chat.turn(QUESTION) as turn:
        assert len(turn.messages) == 2
        turn.append(ANSWER)
    assert chat.turn(QUESTION).answer == "No."


def test_a_question_needs_an_id_and_keeps_its_words(chat: Context) -> None:
    with pytest.raises(ValueError, match="needs an id"):
        chat.turn({"role": "user", "content": "Hello"})
    chat.turn(QUESTION)
    with pytest.raises(contextstore.Conflict):
        chat.turn({**QUESTION, "content": "Something else"})


def test_an_answer_is_what_follows_the_last_tool() -> None:
    def said(*parts: dict[str, Any], role: str = "assistant") -> dict[str, Any]:
        return {"role": role, "parts": list(parts)}

    text, call = {"type": "text", "text": "Yes."}, {"type": "tool_call"}
    result = said({"type": "tool_result"}, role="tool")
    assert answer_in([]) is None
    assert answer_in([said(text, call)]) is None
    assert answer_in([said(text, call), result]) is None
    assert answer_in([said(text, call), result, said(text, text)]) == "Yes.Yes."
    assert answer_in([said({"type": "tool-search"}, text)]) == "Yes."
    assert answer_in([said({"type": "error"})]) == ""
    assert answer_in([said(text, role="system")]) is None


class Cancelling(httpx.AsyncHTTPTransport):
    """Cancels when the node has taken a number of requests, so that the last response is lost."""

    def __init__(self, requests: int, cancel: Callable[[], object]) -> None:
        super().__init__(verify=False)
        self._requests = requests
        self._cancel = cancel

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        response = await super().handle_async_request(request)
        await response.aread()
        self._requests -= 1
        if self._requests == 0:
            self._cancel()
            await anyio.sleep_forever()
        return response


@pytest.mark.parametrize("by_scope", [True, False], ids=["anyio", "asyncio"])
@pytest.mark.parametrize("requests", range(1, 7))
def test_a_turn_that_is_cancelled_anywhere_goes_on_at_once(
    node: RunningNode, chat: Context, requests: int, by_scope: bool
) -> None:
    """Starlette cancels a scope of anyio when the browser disconnects."""

    async def cancelled() -> None:
        scope, task = anyio.CancelScope(), asyncio.current_task()
        assert task is not None
        transport = Cancelling(requests, scope.cancel if by_scope else task.cancel)
        async with AsyncStore(node.url, http=httpx.AsyncClient(transport=transport)) as store:
            with scope, suppress(asyncio.CancelledError):
                async with await store.context(chat.id).turn(QUESTION) as turn:
                    await turn.append(CALL, RESULT)
                    await store.context(chat.id).window("openai")
                    pytest.fail("the turn was not cancelled")

    async def retried() -> None:
        async with AsyncStore(node.url) as store, asyncio.timeout(30):
            turn = await store.context(chat.id).turn(QUESTION, answer_s=3600)
            await turn.append(*([] if turn.messages else [CALL, RESULT]), ANSWER)

    asyncio.run(cancelled())
    asyncio.run(retried())
    assert chat.info().last_seq == 4


def test_a_turn_goes_on_at_its_question_after_the_user_has_edited_it(chat: Context) -> None:
    chat.turn(QUESTION).leave()
    with chat.turn({**QUESTION, "id": "m2", "content": "In Rome?"}, replaces="m1") as edited:
        edited.append({"role": "assistant", "content": "Yes."})

    with chat.turn(QUESTION) as again:
        assert len(chat.window("openai").messages) == 1
        again.append(ANSWER)

    assert (chat.page().seqs, chat.page().siblings) == ([1, 4], {1: [1, 2]})
    assert len(list(chat.history(all_branches=True))) == 4


def test_a_turn_ends_if_its_answer_or_its_question_was_erased(chat: Context) -> None:
    turn = chat.turn(QUESTION)
    turn.leave()  # The next try need not wait for this claim.
    turn.append(ANSWER)
    chat.erase_message(2)

    with pytest.raises(contextstore.Conflict, match="regenerate"):
        chat.turn(QUESTION).append(ANSWER)
    turn = chat.turn(QUESTION, regenerate="again")
    turn.append(ANSWER)
    assert turn.answer == "No."

    chat.erase_message(1)
    with pytest.raises(contextstore.Conflict, match="question was erased"):
        chat.turn(QUESTION, regenerate="once more")
