"""Finds all messages of the answer that a message is a part of, however many there are.

Invariant: the result includes that message. A step of a turn names its answer. Messages that were
appended without a turn belong together if a page shows them as one.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from context_node.service.answers.content.groups import grouped
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.content.rows import Row, read_row
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_windows.messages.audience import WITHDRAWN


async def whole_answer(history: StoredAnswers, seq: int) -> list[Stored]:
    """Return the answer that has message `seq` or answers it, as one branch has it. That is the
    active branch if it has the message, and otherwise the newest that has."""
    message = await history.message(seq)
    if message.is_question and message.marks.turn is None:
        found = (await history.answer(message, seq)).messages
        if not found:
            return []
        message = next((each for each in reversed(found) if each.marks.turn), found[0])
    if message.marks.turn is None:
        return await _appended_with(history, message)
    earlier = await _steps(history.before(message.seq), message.marks.turn)
    later = await _steps(history.after(message.seq), message.marks.turn, message)
    return [*reversed(earlier), message, *later]


async def with_other_attempts(history: StoredAnswers, answer: list[Stored]) -> list[Stored]:
    """Return an answer's messages, and those of each attempt on another branch that shares a step
    with it or has copied one. A page shows such an attempt as the same answer."""
    found, unread = {each.seq: each for each in answer}, [answer]
    while unread:
        for seq in await _joining(history, unread.pop()):
            if seq not in found:
                attempt = await whole_answer(history, seq)
                found |= {each.seq: each for each in attempt}
                unread.append(attempt)
    return [found[seq] for seq in sorted(found)]


async def _joining(history: StoredAnswers, answer: list[Stored]) -> list[int]:
    """Return a message of each attempt that has a part of this one."""
    siblings = history.ref.meta.tree.siblings(each.seq for each in answer)
    seen, found = set[object](), list[int]()
    for step in answer:
        for copy in await history.copies(step.seq):
            if copy != step.seq and not (await history.message(copy)).is_kept:
                found.append(copy)
        if (key := step.marks.key) is not None and key in seen:  # Its variants share earlier steps.
            for variant in siblings.get(step.seq, ()):
                if (await history.message(variant)).marks.key == key:
                    found.append(variant)
        seen.add(key)
    return found


async def _steps(
    messages: AsyncGenerator[Stored], name: str, previous: Stored | None = None
) -> list[Stored]:
    """Return the messages of the turn `name`, up to its question or another turn. Give the step
    that they follow to stop at the first question after the turn's ending."""
    steps = list[Stored]()
    async with aclosing(messages):
        async for message in messages:
            has_ended = previous is not None and (steps or [previous])[-1].marks.ending is not None
            if message.marks.turn == name:
                steps.append(message)
            elif message.marks.turn is not None:
                # A question that was stopped while it waited leaves an empty ending in between.
                if message.has_content:
                    break
            elif message.is_question and (has_ended or message.name == name):
                break
    return steps


async def _appended_with(history: StoredAnswers, message: Stored) -> list[Stored]:
    earlier = await _appended(history.before(message.seq))
    run = [*reversed(earlier), message, *await _appended(history.after(message.seq))]
    groups = [{row.seq for row in group} for group in grouped([*map(_row, run)])]
    own = next((seqs for seqs in groups if message.seq in seqs), {message.seq})
    return [each for each in run if each.seq in own]


async def _appended(messages: AsyncGenerator[Stored]) -> list[Stored]:
    """Return the messages up to the next question, or the next step of a turn."""
    found = []
    async with aclosing(messages):
        async for message in messages:
            if message.marks.turn is not None or (message.is_question and not message.is_erased):
                break
            found.append(message)
    return found


def _row(message: Stored) -> Row:
    """A withdrawal that is repeated must find what the page has shown before it."""
    metadata = {name: value for name, value in message.metadata.items() if name != WITHDRAWN}
    return read_row(message.fields | {"metadata": metadata}, len(message.body), None)
