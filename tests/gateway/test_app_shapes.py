"""Requests in the shapes of real apps, which `make bench NAME=gateway ARGS=apps` runs themselves.

Each shape follows that app's recorded requests. The texts are our own.
"""

from collections.abc import Callable, Iterator
from functools import partial

import pytest

from support.gateway.app_sessions import (
    GREETING,
    HUGE_HISTORY,
    LIMITS,
    RULE,
    TASK,
    Rig,
    Session,
    post,
    prose,
    running_rig,
)
from support.gateway.gateways import user
from support.gateway.model_server import Json
from support.nodes.processes import SMALL, running_node

pytestmark = pytest.mark.slow

TASKS = [f"Question {number}: read the next notes." for number in range(1, 5)]
LETTERS = [f"Question {number}: {prose(number, 1_300)}" for number in range(1, 21)]
READ: Json = {"name": "read", "parameters": {"type": "object"}}
TOOLS = [{"type": "function", "function": READ}]
NOTE_TOKENS = 500


def say(role: str, content: object) -> Json:
    return {"role": role, "content": content}


def blocks(*texts: str, kind: str = "text") -> list[Json]:
    return [{"type": kind, "text": text} for text in texts]


def ask(url: str, model: str, messages: list[Json], **body: object) -> Json:
    body = {"model": model, "messages": messages, **body}
    return post(f"{url}/chat/completions", body).json()["choices"][0]["message"]


def work(history: list[Json], step: Callable[[list[Json]], Json]) -> None:
    """An agent's turn: gives each call a result, until the model answers."""
    while True:
        history.append(answer := step(history))
        if not answer.get("tool_calls"):
            return
        result = say("tool", prose(len(history), NOTE_TOKENS))
        history.append(result | {"tool_call_id": answer["tool_calls"][0]["id"]})


def llm(url: str, model: str) -> None:
    history = [say("system", RULE)]
    for question in LETTERS:
        history.append(user(question))
        history.append(ask(url, model, history))


def smolagents(url: str, model: str) -> None:
    """A call comes back as the assistant's text, and its result as the user's."""
    tools = [*TOOLS, {"type": "function", "function": READ | {"name": "final_answer"}}]
    history, result = [say("system", blocks(prose(0, 250)))], ""
    for task in TASKS:
        history.append(say("user", blocks(f"{result}Next task: {task}")))
        while True:
            [call] = ask(url, model, history, tools=tools, tool_choice="required")["tool_calls"]
            history.append(say("assistant", blocks(f"I call: {[call]}")))
            if call["function"]["name"] == "final_answer":
                break
            history.append(say("user", blocks(f"Result: {prose(len(history), NOTE_TOKENS)}")))
        result = "Result: done. "


def aider(url: str, model: str, *, edits: bool = False) -> None:
    """The file follows a fixed dialogue, and the newest question has a reminder. An edit moves the
    turns so far in front of the file."""
    example = [say("system", "Edit files."), user("Rename x."), say("assistant", "y = 1")]
    example += [user("Forget that example."), say("assistant", "Ok.")]
    file = [user(f"shop.py: {RULE}\n{prose(0, 60)}"), say("assistant", "Ok, I will edit that.")]
    chat: list[Json] = []
    for question in LETTERS:
        earlier = [*chat, *file] if edits else [*file, *chat]
        answer = ask(url, model, [*example, *earlier, user(f"{question}\nReturn whole files.")])
        chat += [user(question), answer]


def pi(url: str, model: str) -> None:
    history = [say("system", f"Use the tools. {RULE}")]
    for task in TASKS:
        history.append(say("user", blocks(task)))
        options = {"tools": TOOLS, "max_completion_tokens": 16_384, "store": False}
        work(history, partial(ask, url, model, **options))


def qwen_code(url: str, model: str) -> None:
    """The first question follows standing blocks. A later one has the date only during its turn."""
    history = [say("system", prose(0, 2_500))]
    for turn, task in enumerate(TASKS):
        history.append(question := say("user", blocks("It is Monday." if turn else RULE, task)))
        work(history, partial(ask, url, model, tools=TOOLS, max_tokens=32_000))
        if turn:
            question["content"] = blocks(task)


def opencode(url: str, model: str) -> None:
    """A request for a title comes before the first question."""
    ask(url, model, [say("system", "Write titles."), user("Name this:"), user(TASKS[0])])
    history = [say("system", f"{prose(0, 1_500)}{RULE}")]
    for task in TASKS:
        history.append(user(task))
        work(history, partial(ask, url, model, tools=TOOLS, max_tokens=32_000))


def codex(url: str, model: str) -> None:
    """Responses without storage. AGENTS.md is a user's message before the first question."""

    def message(role: str, text: str) -> Json:
        return {"type": "message", **say(role, blocks(text, kind="input_text"))}

    history = [message("developer", "Stay in the folder."), message("developer", "No skills.")]
    history.append(message("user", f"AGENTS.md: {RULE}"))
    body = {"model": model, "instructions": prose(0, 1_500), "input": history, "store": False}
    body |= {"tools": [{"type": "function", **READ}], "prompt_cache_key": "session"}
    for task in TASKS:
        history.append(message("user", task))
        while True:
            history += post(f"{url}/responses", body).json()["output"]
            if "call_id" not in (last := history[-1]):
                break
            result = {"call_id": last["call_id"], "output": prose(len(history), NOTE_TOKENS)}
            history.append({"type": "function_call_output", **result})


def open_webui(
    url: str, model: str, questions: list[str], *, clock: bool = False, attachment: str = ""
) -> None:
    """Only the newest question has the attachment. Side requests quote the chat in one message."""
    chat: list[Json] = []
    for turn, question in enumerate(questions):
        system = say("system", f"It is 12:{turn:02}." if clock else RULE)
        answer = ask(url, model, [system, *chat, user(attachment + question)], tools=TOOLS)
        chat += [user(question), answer]
        for task in ["follow-ups", *([] if turn else ["a title", "tags"])]:
            ask(url, model, [user(f"Write {task} for: {chat[-2:]}")])


def long_chat(url: str, model: str, *, size_tokens: int) -> None:
    history = [say("system", RULE)]
    for number in range(10):
        history += [user(prose(number, size_tokens // 10)), say("assistant", f"Noted {number}.")]
    ask(url, model, [*history, user("Which is late?")], max_tokens=32_000)


Long = partial(Session, model="small", tokens_min=3 * LIMITS["small"], whole_tokens=5_000)
Agent = partial(
    Long, tool=("read", lambda number: {"note": number}), cached_min=0.75, kept=(RULE, TASK)
)
four_turns = partial(open_webui, questions=[GREETING, *TASKS[:3]])


@pytest.fixture(scope="module")
def rig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    with (
        running_node(tmp_path_factory.mktemp("node"), *SMALL) as node,
        running_rig(node.url) as rig,
    ):
        yield rig


@pytest.mark.full
@pytest.mark.parametrize(
    "session",
    [
        Long("aider", aider, kept=(RULE,)),
        Long("llm", llm, kept=(RULE,)),
        # This one reorders earlier turns, so it is recorded as several chats.
        Long("aider with edits", partial(aider, edits=True), kept=(RULE,), chats=None),
        Agent("smolagents", smolagents, kept=(TASK,), cached_min=0.65),
        Agent("pi", pi),
        Agent("Qwen Code", qwen_code),
        Agent("opencode", opencode),
        Agent("Codex", codex, chats=0),
        Long("Open WebUI", partial(open_webui, questions=LETTERS), kept=(RULE,)),
    ],
    ids=lambda session: session.name,
)
def test_an_app_goes_on_to_three_times_the_limit_with_its_rules(rig: Rig, session: Session) -> None:
    assert rig.run(session).misses == []


@pytest.mark.parametrize(("model", "size"), [("medium", 20_000), ("large", 90_000)])
def test_a_history_that_fits_arrives_whole_under_a_high_ceiling(
    rig: Rig, model: str, size: int
) -> None:
    drive = partial(long_chat, size_tokens=size)
    session = Session("", drive, model, tokens_min=size, whole_tokens=LIMITS[model], chats=None)

    assert rig.run(session).misses == []


def test_a_history_of_8_mb_gets_an_answer_with_its_leading_messages_and_its_task(rig: Rig) -> None:
    assert rig.run(HUGE_HISTORY).misses == []


@pytest.mark.parametrize("option", [{"clock": True}, {"attachment": "Parcel 7 is late. "}], ids=str)
def test_four_turns_of_open_webui_are_one_chat(rig: Rig, option: Json) -> None:
    assert rig.run(Session("", partial(four_turns, **option), tokens_min=0)).misses == []


@pytest.mark.full
def test_two_users_with_the_same_greeting_have_two_chats(rig: Rig) -> None:
    def two_users(url: str, model: str) -> None:
        four_turns(url, model)
        four_turns(url, model)

    assert rig.run(Session("", two_users, tokens_min=0, chats=2)).misses == []
