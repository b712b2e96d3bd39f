"""The generator's tidy conversations are accepted, in their own dialect, before each model call."""

from collections.abc import Iterator
from typing import Any

import pytest

from formats.conversations import DIALECTS, Conversation, conversations, is_models
from formats.validators import FORMATS, problems
from support.machine.effort import examples

pytestmark = pytest.mark.slow

SEEDS = range(examples(500))


def test_a_seed_gives_the_same_conversation_again() -> None:
    first = list(conversations(range(40)))

    assert list(conversations(range(20, 40))) == first[20:]


@pytest.mark.full
@pytest.mark.generated
@pytest.mark.parametrize("dialect", FORMATS)
@pytest.mark.usefixtures("installed_validators")
def test_tidy_conversations_are_accepted_as_they_are(dialect: str) -> None:
    refused = [
        (conversation.seed, found)
        for conversation in conversations(SEEDS, dialect, is_tidy=True)
        for body in bodies(conversation)
        if (found := problems(dialect, body, conversation.model))
    ]

    assert refused == []


def test_every_dialect_has_conversations() -> None:
    assert {each.dialect for each in conversations(range(len(DIALECTS)))} == set(DIALECTS)


def bodies(conversation: Conversation) -> Iterator[dict[str, Any]]:
    """The requests of the client, one for each model call."""
    dialect, messages = conversation.dialect, conversation.messages
    for count in range(1, len(messages) + 1):
        following = messages[count : count + 1]
        if is_models(messages[count - 1]) or (following and not is_models(following[0])):
            continue
        yield build_body(dialect, messages[:count])


def build_body(dialect: str, messages: list[Any]) -> dict[str, Any]:
    if dialect in ("anthropic", "bedrock") and messages[0]["role"] == "system":
        return {"system": messages[0]["content"], "messages": messages[1:]}
    return {{"openai-responses": "input", "gemini": "contents"}.get(dialect, "messages"): messages}
