"""Records in each step of a shared chat whose question it answers.

A tombstone does not say who has asked, so without this, erasing a member would miss the answer to a
question that was erased before.
"""

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from context_node.service.answers.content import senders
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.lookups import find_seq
from context_node.state.api.errors import ArchiveUnavailable, MessageNotFound
from context_node.state.api.marks import STEP_OF
from context_windows.preparation.new_messages import NewMessage


async def with_askers(
    history: StoredAnswers, messages: Sequence[NewMessage], replaces_seq: int
) -> list[NewMessage]:
    """Return the messages of one entry, which may have a question and its first draft. The first
    replaces the open message `replaces_seq`, unless that is 0."""
    users = {each.id: senders.sender_of_new(each).user for each in messages if each.role == "user"}
    named = []
    for message in messages:
        if (step_of := message.step_of) is not None and step_of.user is None:
            if step_of.turn not in users:
                users[step_of.turn] = await _asker(history, step_of.turn, replaces_seq)
            step_of = replace(step_of, user=users[step_of.turn] or None)
        named.append(replace(message, step_of=step_of))
    return named


async def _asker(history: StoredAnswers, name: str, replaces_seq: int) -> str:
    ref = history.ref
    replaced = ref.open_message(replaces_seq)
    if replaced is not None and replaced.marks.turn == name and STEP_OF in replaced.fields:
        return str(replaced.fields[STEP_OF].get("user", ""))
    with suppress(MessageNotFound, ArchiveUnavailable):  # The write must not fail for this.
        return (await history.message(find_seq(ref.replica, ref.context, name))).sender.user
    return ""
