"""Decides what is taken from a writer whose turn has ended. This module is pure.

The end of a turn leaves messages open for what that writer may still have: the results of tools
that were running, and after a stop the text that its user has seen. All else is refused.
"""

from collections.abc import Collection, Sequence
from typing import Literal

from msgspec.structs import replace

from context_node.service.answers.content import calls, tool_parts
from context_node.service.answers.shared.intents import End, Pause, Start, Store, Writing
from context_windows.preparation.new_messages import NewMessage

LateWrite = Literal["nothing", "results", "seen_text", "results_in_draft", "refused"]
"""- `nothing`: the writer only says that it is done.
- `results`: each message has real results, and some are for calls whose outcome was unknown.
- `seen_text`: the answer as it was at the stop.
- `results_in_draft`: a save of a UI message that has such results. A writer that was frozen sends
  it before it learns that it has lost the turn.
"""


def goes_on(writing: Writing) -> bool:
    """Whether a write does more than give its turn up, so that a lost turn is worth resuming."""
    names_calls = isinstance(writing, Pause) and bool(writing.undecided)
    return bool(writing.output.messages or writing.output.started) or names_calls


def repeats_results(writing: Writing, open_ids: Collection[str]) -> bool:
    """Whether a write has only results, and none for a call in `open_ids`. A late result is stored
    without its write's key, so only this shows a repeat after the writer has got its turn back."""
    answered = [calls.result_ids(message.parts) for message in writing.output.messages]
    is_open = any(id in open_ids for ids in answered for id in ids)
    return type(writing) is Store and bool(answered) and all(answered) and not is_open


def classify(
    writing: Writing, unknown_calls: Collection[str], has_stopped_draft: bool
) -> LateWrite:
    """Return what a late write brings.

    Args:
        unknown_calls: The ids of the calls whose results are open for this writer.
        has_stopped_draft: Whether a stop has left the draft open for it.
    """
    messages, ending = writing.output.messages, writing.ending if type(writing) is End else None
    if type(writing) is Start or (writing.output.started and ending is None):
        return "refused"
    if not messages:
        return "nothing"
    answered = [set(calls.result_ids(each.parts)) for each in messages]
    if all(answered) and any(ids.intersection(unknown_calls) for ids in answered):
        return "results"
    if has_stopped_draft:
        is_one_answer = [each.role for each in messages] == ["assistant"]
        return "seen_text" if ending == "stopped" and is_one_answer else "refused"
    parts = [part for each in messages for part in each.parts]
    return "results_in_draft" if tool_parts.results_in(parts, unknown_calls) else "refused"


def awaited(messages: Sequence[NewMessage], unknown_calls: Collection[str]) -> list[NewMessage]:
    """Return messages of results without those for any other call, such as an erased one."""
    kept = []
    for message in messages:
        parts = [at for at in message.parts if {*calls.result_ids([at])}.issubset(unknown_calls)]
        if len(parts) == len(message.parts):
            kept.append(message)
        elif calls.result_ids(parts):
            kept.append(replace(message, parts=parts, source=None))
    return kept
