"""Recorded conversations, written in the dialect of each SDK and read in the format of each."""

from collections.abc import Iterable
from itertools import product
from typing import Any

from context_node.state.messages.histories import write_history
from context_windows.formats import FORMATS as DIALECTS
from formats.replays.chat import Chat, Policy, prepare_messages, written
from formats.replays.talks import Origin, Talk, is_asked
from formats.replays.targets import MODELS
from formats.replays.validation import ValidationRun
from formats.validators import FORMATS
from support.formats.stored_messages import stored

BUDGETS = (1_000, 2_000, 4_000, 8_000)
POLICIES = (
    Policy("last_n"),
    Policy("skip_parts", {"kinds": ["tool", "function"]}),
    Policy("last_n", {"clear_tool_results": True}),
    Policy("manual"),
    Policy("agent", {"compress": "toon"}),
    Policy("last_n", {"clear_tool_results": True, "limit": 30}),
)


def read_real(given: Iterable[dict[str, Any]], validation: ValidationRun) -> None:
    """Read a window before each model call: in each format, with each budget and strategy."""
    for conversation in given:
        kept = stored(conversation["messages"], "openai")
        for dialect in DIALECTS:
            messages = write_history(kept, dialect)
            prepared_messages = [prepare_messages([message], dialect) for message in messages]
            for token_budget, policy in product(BUDGETS, POLICIES):
                chat = Chat(token_budget, policy)
                for count, prepared in enumerate(prepared_messages, 1):
                    chat.say_prepared(prepared)
                    if count < len(messages) and is_asked(messages, count):
                        talk = Talk(messages[:count], token_budget, policy)
                        read_in_all_formats(chat.window_bytes(), talk, validation)


def read_in_all_formats(window: bytes, talk: Talk, validation: ValidationRun) -> None:
    """Read a window for a model that changes with the number of messages. One whose messages were
    read before is only counted."""
    if not validation.is_new(window[: window.rindex(b'],"version":')]):
        validation.read.update(FORMATS)
        return
    for format in FORMATS:
        model = MODELS[format][len(talk.messages) % len(MODELS[format])]
        validation.add(written(window, format, model), Origin(talk, format, model))
