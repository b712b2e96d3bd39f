"""Talks: what an app appends to a context, made up or real."""

import re
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, NamedTuple

from formats.conversations import Conversation, conversations, is_models
from formats.replays.chat import Chat, Message, Policy
from formats.validators import Submission, signed_for
from formats.validators.later import completed

POLICIES = (
    Policy(),
    Policy("last_n", {"limit": 8}),
    Policy("skip_parts", {"kinds": ["reasoning", "thinking", "redacted_thinking"]}),
    Policy("skip_parts", {"kinds": ["tool", "function", "image", "file"]}),
    Policy("last_n", {"clear_tool_results": {"keep_last": 0}}),
    Policy("manual"),
    Policy("agent", {"compress": "toon"}),
    Policy(
        "last_n", {"clear_tool_results": {"keep_last": 1}, "identifiers": True, "compress": "json"}
    ),
    Policy(
        "last_n",
        {
            "clear_tool_results": {"keep_last": 1},
            "skip_parts": {"kinds": ["reasoning"], "keep_last": 2},
        },
    ),
)

BUDGETS = (60, 150, 300, 1_000)
"""In tokens. A made-up talk has some hundreds."""


class Talk(NamedTuple):
    messages: Sequence[Message]
    token_budget: int
    policy: Policy
    names_model: bool = True
    """Whether the app says for which model it reads windows."""


class Origin(NamedTuple):
    """Where a window was read: at the end of a talk."""

    talk: Talk
    format: str
    model: str | None

    def window(self) -> Submission:
        """The window, read again."""
        *_, chat = replayed(self.talk)
        return chat.asked(self.format, self.model)


def made_up(seed: int) -> Talk:
    """A talk of the generator. Each third one goes on with another model in another SDK."""
    random = Random(seed)
    (first,) = conversations([seed])
    messages = list(signed(first))
    if seed % 3 == 0:
        (second,) = conversations([random.randrange(1 << 30)])
        messages += signed(second)
    names_model = random.random() < 0.8
    return Talk(messages, random.choice(BUDGETS), random.choice(POLICIES), names_model)


def signed(conversation: Conversation) -> Iterator[Message]:
    """The messages; those of the model say which one it was."""
    for message in conversation.appends:
        if message.get("id"):
            message = {**message, "id": id_in(conversation, message["id"])}
        yield with_writer(message, conversation) if is_models(message) else message


def id_in(conversation: Conversation, given: str) -> str:
    """A message's id that no other conversation has."""
    if conversation.dialect == "openai-responses":
        return re.sub(r"(?<=_[nr])", str(conversation.seed), given, count=1)
    return f"{conversation.seed}-{given}"


def with_writer(message: Message, conversation: Conversation) -> Message:
    dialect, model = conversation.dialect, conversation.model
    if dialect == "anthropic":
        return {**message, "model": model}
    if dialect == "langchain":
        facts = {"response_metadata": {"model_name": model}}
        return {**message, "data": {**message["data"], **facts}}
    return {**message, "metadata": {"model": model}}


def is_asked(messages: Sequence[Message], count: int) -> bool:
    """Whether a model answers after this number of messages, or the talk ends."""
    before, after = messages[count - 1], messages[count : count + 1]
    return not after or (is_models(after[0]) and not is_models(before))


def replayed(talk: Talk) -> Iterator[Chat]:
    """The context after each message of the talk."""
    chat = Chat(talk.token_budget, talk.policy)
    for message in talk.messages:
        if thinks(message):
            answer(chat, message, talk)
        else:
            chat.say(message)
        yield chat


def answer(chat: Chat, message: Message, talk: Talk) -> None:
    """Append an answer of Claude, with its thinking signed for the window that it got. Each third
    time the user goes on while it thinks."""
    model = message["model"]
    asked = chat.asked("anthropic", model if talk.names_model else None)
    version = chat.window()["version"]
    if asked.body["waits_for"] or asked.body["ends_with"] != "user":
        chat.say(message)  # No app asks a model then.
        return
    if version % 3 == 0:
        chat.say({"role": "user", "content": "Wait, one more thing."})
    chat.say(signed_for(completed("anthropic", asked.body), message, model), version)


def thinks(message: Message) -> bool:
    """Whether Claude signed what it thought before this answer."""
    content: Any = message.get("content")
    return (
        "model" in message
        and isinstance(content, list)
        and any(block["type"] == "thinking" and block["signature"] for block in content)
    )
