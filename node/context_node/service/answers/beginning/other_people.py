"""Keeps one person's edit or regeneration from taking another's exchange off the page.

Besides the loss, the model would take that person's request for undone, and run it again (H10).
"""

from collections.abc import Container
from contextlib import aclosing

from context_node.service.answers.content.senders import are_different, is_sender
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.state.apply.checks import conflict
from context_windows.formats.senders import Sender


async def require_none_after(
    history: StoredAnswers, seq: int, own: Sender, is_checked: bool, kept: Container[int] = ()
) -> None:
    """Raise `VersionConflict` if a branch from message `seq` would leave somebody else's messages
    behind, other than the questions `kept`. An app that names no user may leave whole exchanges."""
    ref = history.ref
    if not (ref.has_members or ref.context.window.has_labels):
        return
    with ref.unchanged():
        async with aclosing(history.askers_after(seq)) as questions:
            async for question in questions:
                is_guarded = question.seq not in kept and (is_checked or question.seq <= seq)
                if is_guarded and not question.is_erased and are_different(question.sender, own):
                    raise conflict(
                        ref.context,
                        "Somebody else's messages would leave the page. Ask a new question.",
                    )


async def require_none_waiting(history: StoredAnswers, user: str | None) -> None:
    """Raise `VersionConflict` if a question of somebody else than `user` waits for its turn."""
    ref = history.ref
    with ref.unchanged():
        waiting = [await history.message(batch[0].seq) for batch in ref.turn.batches]
    if not all(is_sender(user, question) for question in waiting):
        raise conflict(ref.context, "Somebody else's question is waiting. Try again after it.")
