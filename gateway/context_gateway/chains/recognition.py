"""Finds the chain of a history whose answers have lost their ids.

The recorder names a chat by its answers. The id of a chain is needed before the model answers, so a
chain has the mark of its first response in its metadata, and each record has its own.
"""

from collections.abc import Sequence
from contextlib import aclosing

import msgspec

from context_gateway.admission import in_thread_if_large
from context_gateway.chains.chain import Chain, Stored, stored_response
from context_gateway.chains.tenants import Tenant
from context_gateway.protocol.errors import Json
from context_gateway.protocol.histories import Answers, answers_in
from context_gateway.protocol.ids import digest_text, is_chain

MARK = "history"
"""The field of a context's metadata."""

SEARCHED_MAX = 500
"""Number of a chain's newest messages among which an edit or another try finds its parent."""


def answer_marks(items: Sequence[Json], answers: Answers, user: str | None) -> list[str]:
    """For each answer, a hash of all answers so far, and of the questions before its own. Apps add
    text to their newest question, which is gone in the next request."""
    marks, asked, start = [], user or "", 0
    for answer_id, end in zip(answers.ids, answers.ends, strict=True):
        marks.append(digest_text(f"{asked} {answer_id}".encode()))
        questions = [item.get("content") for item in items[start:end] if item.get("role") == "user"]
        asked, start = digest_text(msgspec.json.encode([asked, questions])), end
    return marks


def newest_mark(items: Sequence[Json], user: str | None) -> str:
    """Of the answer at the end; empty for a first one, which many chats may have."""
    marks = answer_marks(items, answers_in(items), user)
    return marks[-1] if len(marks) > 1 else ""


async def find_by_answers(
    tenant: Tenant, items: list[Json], user: str | None
) -> tuple[Chain, Stored, list[Json]] | None:
    """The last stored response of a history, and the items after it."""
    answers = await in_thread_if_large(lambda: answers_in(items))
    marks = await in_thread_if_large(lambda: answer_marks(items, answers, user))
    ends = dict(zip(marks, answers.ends, strict=True))
    for number in answers.anchors():
        page = await tenant.store.list_page(metadata={MARK: marks[number + 1]}, limit=1)
        for chain in (Chain(tenant, each.id) for each in page.contexts if is_chain(each.id)):
            if stored := await _newest_with_mark(chain, ends):
                return chain, stored, items[ends[stored.record.mark] :]
    return None


async def _newest_with_mark(chain: Chain, marks: dict[str, int]) -> Stored | None:
    if (stored := stored_response(await chain.newest())) and stored.record.mark in marks:
        return stored
    messages, seen = chain.context.history(newest_first=True, branch="all", media="reference"), 0
    async with aclosing(messages):
        async for message in messages:
            if (stored := stored_response(message)) and stored.record.mark in marks:
                return stored
            if (seen := seen + 1) == SEARCHED_MAX:
                break
    return None
