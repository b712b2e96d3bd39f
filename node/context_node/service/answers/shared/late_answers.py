"""Keeps the late answers to earlier questions when an append edits a question.

The history has A, B and then the answer to A. An edit of B begins a branch after A, so that branch
gets a copy of the answer.
"""

from contextlib import aclosing

from msgspec.structs import replace

from context_node.cluster.replication.replica import Replica
from context_node.service.answers.content.calls import result_ids, tool_calls
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.copies import Copier
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.history import HistoryReader
from context_node.state.apply.appends import QUESTIONS_MAX
from context_windows.preparation.new_messages import NewMessage


async def copy_late_answers(
    histories: HistoryReader, replica: Replica, context_id: str, edited_seq: int
) -> list[NewMessage]:
    """Return copies of the messages that arrived after a question, but that the window shows before
    it. There are none if `edited_seq` is no question."""
    ref = ContextRef(replica, context_id)
    history = StoredAnswers(histories, ref)
    if not (await history.message(edited_seq)).is_question:
        return []

    late = await _late_messages(history, edited_seq)
    copier = Copier(ref)
    # With its version, a copy also finds its place before a question that the edit keeps.
    return [
        replace(copier.copy(each), window_version=each.fields.get("window_version"))
        for each in late
    ]


async def _late_messages(history: StoredAnswers, edited_seq: int) -> list[Stored]:
    late: list[Stored] = []
    calls_left_behind: set[str] = set()
    question_count = 1
    async with aclosing(history.after(edited_seq)) as messages:
        async for message in messages:
            question_count += message.is_question
            if question_count > QUESTIONS_MAX:  # No answer is placed before so old a question.
                break
            calls = {call.id for call in tool_calls(message.parts)}
            if await _is_late(history, message, edited_seq, calls_left_behind):
                late.append(message)
                calls_left_behind -= calls
            else:
                calls_left_behind |= calls
    return late


async def _is_late(
    history: StoredAnswers, message: Stored, edited_seq: int, calls_left_behind: set[str]
) -> bool:
    # A copy of an open message would pass for the whole answer, and never get the rest.
    if message.is_erased or history.ref.meta.open_message(message.seq) is not None:
        return False
    results = result_ids(message.parts)
    if results and len(results) == len(message.parts):
        return calls_left_behind.isdisjoint(results)
    if "window_version" not in message.fields:
        return False
    return 0 < await history.aside_question(message) <= edited_seq
