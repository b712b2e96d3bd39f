"""Marks the settings of a member's turn, which must not change the context's retention."""

from contextlib import suppress

from msgspec.structs import replace

from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.history import HistoryReader
from context_node.state.api.errors import MessageNotFound
from context_node.state.api.requests import Append, MessageName


def sent_by(append: Append, sender: str) -> Append:
    """Return a request of this `Sender.user`, which is empty for the owner."""
    if append.settings is None or not sender:
        return append
    return replace(append, settings=replace(append.settings, is_member=True))


async def marked(
    histories: HistoryReader, ref: ContextRef, append: Append, question: MessageName | None
) -> Append:
    """Return a request that goes on with a stored question. Its sender is that of the question,
    also if a takeover or a write names no user."""
    if append.settings is None or question is None or not (ref.exists and ref.has_members):
        return append
    with suppress(MessageNotFound):
        stored = await StoredAnswers(histories, ref).question(question)
        return sent_by(append, stored.sender.user)
    return append
