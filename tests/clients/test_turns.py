"""A turn is asked once and answered once, however often it is tried."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import anyio
import httpx
import pytest

import contextstore
from contextstore import AsyncStore, Context, Decision, Store
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode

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


def test_a_turn_waits_for_a_person_without_holding_up_the_chat(chat: Context) -> None:
    with chat.turn(QUESTION) as turn:
        turn.append(CALL)
    assert (turn.ending, chat.info().turn.state) == (None, "paused")

    assert chat.turn("m1").is_paused
    with chat.turn(Decision(CALL["tool_calls"][0]["id"], approved=True)) as approved:
        assert len(approved.messages) == 1
        assert approved.step("openai", RESULT).messages[1:] == [CALL, RESULT]
        approved.append(CALL)
        approved.pause()
    with chat.turn({**QUESTION, "id": "m2"}) as other:
        assert other.window("openai").messages[-2]["content"] == "It was cancelled."
        other.append(ANSWER)

    assert chat.turn(QUESTION).ending == "stopped"


@pytest.mark.slow
def test_a_turn_whose_worker_hangs_is_given_up_and_can_be_retried(chat: Context) -> None:
    dead = chat.turn(QUESTION, answer_s=0.5)
    dead.append(CALL)
    wait_until(lambda: dead._calls.heartbeat.has_stalled, "the last heartbeat")

    second = chat.turn(QUESTION)  # It waits until the node has noticed.
    assert (second.answer, second.calls) == (None, [])
    with pytest.raises(contextstore.TurnTaken):
        dead.append(RESULT)
    assert second.window("openai").messages[-1] == RESULT
    second.append(ANSWER)

    assert chat.turn(QUESTION).answer == "No."
    assert len(chat.page().seqs) == 4, "the ending of the first attempt is on another branch"


def test_a_turn_whose_worker_failed_goes_on_at_once(chat: Context) -> None:
    """The next worker does not wait for `answer_s`, nor for the end of the lease."""
    for messages in ([CALL, RESULT], []):
        with pytest.raises(ZeroDivisionError), chat.turn(QUESTION) as turn:
            for message in messages:
                turn.append(message)
            raise ZeroDivisionError
    with chat.turn(QUESTION) as turn:
        assert len(turn.messages) == 2
        turn.append(ANSWER)
    assert chat.turn(QUESTION).answer == "No."


def test_a_retry_ends_if_the_model_answers_without_the_result_of_its_call(chat: Context) -> None:
    with pytest.raises(ZeroDivisionError), chat.turn(QUESTION) as turn:
        turn.append(CALL)
        raise ZeroDivisionError
    with chat.turn(QUESTION) as turn:
        turn.append(ANSWER)
    assert (turn.ending, turn.answer) == ("completed", "No.")


def test_a_question_needs_an_id_and_keeps_its_words(chat: Context) -> None:
    with pytest.raises(ValueError, match="needs an id"):
        chat.turn({"role": "user", "content": "Hello"})
    chat.turn(QUESTION).leave()
    with pytest.raises(contextstore.Conflict):
        chat.turn({**QUESTION, "content": "Something else"})


@pytest.mark.parametrize(
    ("parts", "answer"),
    [
        ([{"type": "text", "text": "Yes."}] * 2, "Yes.Yes."),
        ([{"type": "text", "text": "Wait."}, {"type": "web_search_tool_result"}], None),
        ([{"type": "reasoning", "text": "Hm."}], None),
        ([{"type": "error"}], ""),
    ],
)
def test_a_turn_ends_when_the_model_has_no_more_to_say(chat: Context, parts: Any, answer: Any):
    with chat.turn(QUESTION) as turn:
        turn.append({"role": "assistant", "parts": parts})
        assert turn.answer == answer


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


@pytest.mark.sampled
@pytest.mark.parametrize("by_scope", [True, False], ids=["anyio", "asyncio"])
@pytest.mark.parametrize("requests", range(1, 4))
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
                async with store.context(chat.id).turn(QUESTION) as turn:
                    await turn.append(CALL, RESULT)
                    await store.context(chat.id).window("openai")
                    pytest.fail("the turn was not cancelled")

    async def retried() -> None:
        async with AsyncStore(node.url) as store, asyncio.timeout(30):
            turn = await store.context(chat.id).turn(QUESTION, answer_s=3600)
            await turn.append(*([] if turn.messages else [CALL, RESULT]), ANSWER)

    asyncio.run(cancelled())
    asyncio.run(retried())
    assert len(chat.page().seqs) == 4


def test_a_late_retry_does_not_undo_an_edit(chat: Context) -> None:
    chat.turn(QUESTION).leave()
    with chat.turn({**QUESTION, "id": "m2", "content": "In Rome?"}, replaces="m1") as edited:
        edited.append({"role": "assistant", "content": "Yes."})

    again = chat.turn(QUESTION)

    assert (again.answer, again.ending, texts(chat)) == ("", "abandoned", ["In Rome?", "Yes."])


def test_a_turn_ends_if_its_answer_or_its_question_was_erased(chat: Context) -> None:
    chat.turn(QUESTION).append(ANSWER)
    chat.erase_message(2)

    repeated = chat.turn(QUESTION)
    assert (repeated.answer, repeated.messages[0]["erased"]) == ("", True)
    turn = chat.turn(QUESTION, regenerate="again")
    turn.append(ANSWER)
    assert turn.answer == "No."

    chat.erase_message(1)
    with pytest.raises(contextstore.Conflict, match="question was erased"):
        chat.turn(QUESTION, regenerate="once more")


def texts(chat: Context) -> list[str]:
    return [each["content"] for each in chat.window("openai").messages]


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["m1", 1, "a1", 4])
def test_an_answer_is_regenerated_by_its_name_or_that_of_its_question(
    chat: Context, name: int | str
) -> None:
    chat.append(QUESTION, CALL, RESULT, {**ANSWER, "id": "a1"})
    for _ in range(2):
        with chat.turn(name, regenerate="again") as turn:
            if turn.answer is None:
                turn.append({**ANSWER, "content": "Yes."})
    assert texts(chat) == [QUESTION["content"], "Yes."]
    assert chat.turn(QUESTION, regenerate="again").answer == "Yes."
    assert chat.page().siblings == {5: [2, 5]}


def test_regenerating_needs_a_stored_question(chat: Context) -> None:
    chat.append(ANSWER, {"role": "user", "content": "No id"})
    for name in ("m1", 0, 1, 3):
        with pytest.raises(contextstore.NotFound):
            chat.turn(name, regenerate="again")
    chat.turn(2, regenerate="again").append(ANSWER)
    assert chat.turn(3, regenerate="again").answer == "No."


def test_streamed_text_becomes_the_answer(chat: Context) -> None:
    with chat.turn(QUESTION) as turn:
        for piece in (None, "It is", " cold", "."):
            turn.write(piece)
        wait_until(lambda: chat.page().metadata.get(2, {}).get("unfinished"), "the draft")
    assert turn.answer == chat.turn(QUESTION).answer == "It is cold."
    assert (chat.page().seqs, chat.page().metadata) == (
        [1, 2],
        {2: {"turn": "m1", "ending": "completed"}},
    )


SAID = [{"type": "text", "text": "No."}]
ITEMS = [
    {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "x"},
    {
        "type": "message",
        "id": "msg_1",
        "role": "assistant",
        "status": "completed",
        "content": [{"type": "output_text", "text": "No.", "annotations": []}],
    },
]
RESPONSES = {
    "openai": {"choices": [{"message": ANSWER}], "usage": {"prompt_tokens": 9}},
    "openai-responses": {"object": "response", "output": ITEMS},
    "anthropic": {
        **ANSWER,
        "id": "msg_1",
        "type": "message",
        "content": SAID,
        "stop_reason": "end_turn",
    },
    "gemini": {"candidates": [{"content": {"role": "model", "parts": [{"text": "No."}]}}]},
    "bedrock": {
        "output": {"message": {**ANSWER, "content": [{"text": "No."}]}},
        "stopReason": "end_turn",
    },
    "langchain": {"type": "ai", "data": {"content": "No."}},
}


@pytest.mark.sampled
@pytest.mark.parametrize("format", RESPONSES)
def test_the_whole_response_replaces_the_streamed_text(
    store: Store, chat: Context, format: str
) -> None:
    plain = store.context(f"{chat.id}-plain")
    for each in (chat, plain):
        with each.turn(QUESTION) as turn:
            turn.write("Let me look." if each is chat else None)
            turn.append(CALL, RESULT)
            turn.write("N" if each is chat else None)
            turn.append(RESPONSES[format])
        assert turn.answer == each.turn(QUESTION).answer == "No."
        endings = [message["metadata"].get("ending") for message in each.history()]
        assert endings[-1] == turn.ending == "completed" and not any(endings[:-1])
    shown = chat.window(format).messages
    assert shown == plain.window(format).messages
    assert not chat.page().siblings


@pytest.mark.parametrize("moves_on", [False, True])
def test_half_an_answer_stays_when_the_connection_drops(
    node: RunningNode, chat: Context, moves_on: bool
) -> None:
    async def dropped() -> None:
        async with AsyncStore(node.url) as store:
            with anyio.CancelScope() as scope:
                async with store.context(chat.id).turn(QUESTION) as turn:
                    await turn.write("It is")
                    await turn.write(" co")
                    scope.cancel()
                    await anyio.sleep_forever()

    asyncio.run(dropped())
    assert texts(chat)[1:] == ["It is co"]
    assert chat.page().metadata[2]["ending"] == "abandoned"

    if moves_on:
        chat.append({"role": "user", "content": "And in Rome?"})
        assert chat.turn(QUESTION).answer == chat.turn(QUESTION).answer == "It is co"
        assert texts(chat)[1:] == ["It is co", "And in Rome?"]
    else:
        with chat.turn(QUESTION) as again:
            assert (again.answer, len(texts(chat))) == (None, 1)
            again.write("No.")
        assert (chat.turn(QUESTION).answer, chat.page().siblings) == ("No.", {3: [2, 3]})


@pytest.mark.slow
def test_another_try_waits_for_the_end_of_a_streamed_answer(
    node: RunningNode, chat: Context
) -> None:
    has_polled = threading.Event()

    def note(response: httpx.Response) -> None:
        if response.url.path.endswith("/turns"):
            has_polled.set()

    http = httpx.Client(event_hooks={"response": [note]})
    with Store(node.url, http=http) as store, ThreadPoolExecutor() as pool:
        with chat.turn(QUESTION) as turn:
            turn.write("It is")
            other = pool.submit(store.context(chat.id).turn, QUESTION)
            assert has_polled.wait(30)
            turn.write(" cold.")
        assert other.result().answer == "It is cold."


def test_the_last_chunk_does_not_replace_the_streamed_text(chat: Context) -> None:
    content = {"role": "model", "parts": [{"text": " cold."}]}

    with pytest.raises(Exception, match="lacks text"), chat.turn(QUESTION) as turn:
        turn.write("It is cold.")
        turn.append({"candidates": [{"content": content, "finishReason": "STOP"}]})

    assert (turn.ending, chat.message(2).text) == ("failed", "It is cold.")


def test_streamed_text_does_not_bring_back_a_purged_context(chat: Context) -> None:
    with chat.turn(QUESTION) as turn:
        turn.write("It is")
        chat.delete(purge=True)
    assert (turn.ending, chat.page().last_seq) == ("stopped", 0)


def test_a_turn_makes_two_requests(node: RunningNode, chat: Context) -> None:
    sent: list[httpx.Request] = []
    with Store(node.url, http=httpx.Client(event_hooks={"request": [sent.append]})) as store:
        with store.context(chat.id).turn(QUESTION, format="openai") as turn:
            assert len(turn.window("openai").messages) == 1
            turn.append(ANSWER)
        paths = [each.url.path.rpartition("/")[2] for each in sent]
    # On a slow machine, there may be a heartbeat too.
    assert [path for path in paths if path != "live"] == ["turns", "messages"]


def test_a_generator_that_is_collected_gives_its_turn_up_without_waiting(chat: Context) -> None:
    def stream() -> Iterator[None]:
        with chat.turn(QUESTION) as turn:
            turn.write("It is")
            yield

    next(stream())

    wait_until(lambda: chat.info().turn.state == "abandoned", "the ending", 10, every_s=0.02)
    assert texts(chat)[1] == "It is"


@pytest.mark.parametrize(
    "response",
    [
        {"choices": [{"message": ANSWER, "finish_reason": "length"}]},
        {**RESPONSES["openai-responses"], "incomplete_details": {"reason": "max_output_tokens"}},
        {**RESPONSES["anthropic"], "stop_reason": "max_tokens"},
        {"candidates": [{**RESPONSES["gemini"]["candidates"][0], "finishReason": "MAX_TOKENS"}]},
        {**RESPONSES["bedrock"], "stopReason": "max_tokens"},
    ],
)
def test_a_response_that_was_cut_has_the_ending_length(chat: Context, response: Any) -> None:
    chat.turn(QUESTION).append(response)
    assert chat.turn(QUESTION).ending == "length"


def test_with_threads_followers_get_live_text_and_a_stop_ends_the_block(chat: Context) -> None:
    shown = ""

    def stop_at_live_text() -> int:
        with closing(chat.follow()) as messages:
            next(each for each in messages if "live" in each)
        return chat.stop()

    def write() -> None:
        nonlocal shown
        turn.write("word ")
        shown += "word "

    with ThreadPoolExecutor() as pool, chat.turn(QUESTION) as turn:
        stopped = pool.submit(stop_at_live_text)
        wait_until(write, "the stop", every_s=0.02)
    assert (stopped.result(), turn.answer, turn.ending) == (1, shown, "stopped")
    assert texts(chat)[1] == shown


@pytest.mark.sampled
@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.parametrize("how", ["edit", "regenerate", "purge"])
def test_a_slow_model_does_not_undo_what_has_replaced_its_turn(
    chat: Context, how: str, streams: bool
) -> None:
    with chat.turn(QUESTION) as slow:
        window = chat.window("openai")
        if how == "purge":
            chat.delete(purge=True)
        question = QUESTION if how == "regenerate" else {**QUESTION, "id": "m2"}
        options: Any = {"edit": {"replaces": "m1"}, "regenerate": {"regenerate": "r"}}.get(how, {})
        with chat.turn(question, **options) as new:
            new.append(ANSWER)
        before = list(chat.history())

        if streams:
            slow.write("Late")
        else:
            slow.append({"role": "assistant", "content": "Late"}, window=window)

    assert (slow.ending, list(chat.history())) == ("stopped", before)
    # Text that the user has seen is kept, but only in the stopped answer's own place.
    assert ("Late" in str(list(chat.history(branch="all")))) == (
        slow.answer == "Late" and how != "purge"
    )


def test_a_failed_regeneration_returns_to_the_branch_that_the_user_had(chat: Context) -> None:
    for regenerate in None, "second":
        with chat.turn(QUESTION, regenerate=regenerate) as turn:
            turn.append(ANSWER)
    chat.switch_branch(through=2)
    chat.append({"role": "user", "content": "Why?"})

    with pytest.raises(ConnectionError), chat.turn(QUESTION, regenerate="third"):
        raise ConnectionError

    assert chat.page().seqs == [1, 2, 4]
