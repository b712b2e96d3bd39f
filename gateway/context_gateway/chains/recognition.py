"""Finds the stored chat that a history without ids continues.

A context's metadata only names candidates. A chat is continued as far as its messages are equal to
those of the history, which their fingerprints prove (`protocol.recognition`). Callers who name no
user and send equal messages cannot be told apart, so a match never gives the right to read the
other messages of that context (`chain.View`).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from context_gateway.admission import briefly, in_thread_if_large
from context_gateway.chains.chain import Chain
from context_gateway.chains.tenants import Tenant
from context_gateway.chains.users import user_of
from context_gateway.protocol.errors import Json
from context_gateway.protocol.histories import text_of
from context_gateway.protocol.recognition import FINGERPRINT, Alignment, History

CANDIDATES_MAX = 16
"""The number of contexts with an equal turn that are compared, the most recently used first."""
PAGE_SIZES = (8, 64, 256, 256)
"""The newest messages of a candidate are read in such pages, until they match."""
CONVINCING_ANSWERS = 4
"""A match with so many answers ends the search even if it lacks the last one, as after an edit."""


class Match(NamedTuple):
    """A stored chat that has the first messages of a history."""

    chain: Chain
    metadata: Json
    history: History
    alignment: Alignment
    seqs: dict[str, int]
    """By fingerprint, the newest messages of the context."""
    is_at_end: bool
    """Whether nothing is stored after the last equal answer."""

    @property
    def earlier_messages(self) -> int:
        """The number of equal messages, without the new question."""
        return min(self.alignment.messages, self.history.answer_ends[-1])

    @property
    def rank(self) -> tuple[int, bool, int]:
        """Of several chats with equal messages, one that nobody has continued yet is the best."""
        return self.earlier_messages, self.is_at_end, self.alignment.messages

    @property
    def is_convincing(self) -> bool:
        lacking = len(self.history.answer_ends) - self.alignment.answers
        return lacking == 0 or (lacking == 1 and self.alignment.answers >= CONVINCING_ANSWERS)

    @property
    def is_perfect(self) -> bool:
        return self.is_at_end and self.alignment.answers == len(self.history.answer_ends)

    def seq_at(self, position: int) -> int:
        """The seq of a message of the history that is stored."""
        return self.seqs[self.alignment.fingerprints[position]]


@dataclass(slots=True)
class _Newest:
    """The newest messages of a context, on all branches."""

    last_seq: int = 0
    seqs: dict[str, int] = field(default_factory=dict)
    """By fingerprint."""
    questions: dict[int, str] = field(default_factory=dict)
    """By seq, the texts of the user's messages on the first page."""

    def add(self, messages: list[Json]) -> None:
        """Add a page with older messages than those so far."""
        if messages and not self.last_seq:
            self.last_seq = messages[-1]["seq"]
            asked = (each for each in messages if each["role"] == "user")
            self.questions = {each["seq"]: text_of({"content": each["parts"]}) for each in asked}
        for message in reversed(messages):
            # A recorded message has it as its id. The record of a response repeats the last one.
            if fingerprint := message["metadata"].get(FINGERPRINT) or message.get("id"):
                self.seqs.setdefault(fingerprint, message["seq"])


async def find_match(
    tenant: Tenant, id_prefix: str, history: History, user: str | None
) -> Match | None:
    """The best match among this user's contexts whose ids begin with `id_prefix`."""
    tried, best = set[str](), None
    for wanted in history.lookups():
        page = await tenant.store.list_page(
            id_prefix, metadata=wanted, newest_first=True, limit=CANDIDATES_MAX
        )
        for info in page.contexts:
            if info.id not in tried and user_of(info.metadata) == user:
                tried.add(info.id)
                best = _better(best, await _match(Chain(tenant, info.id), info.metadata, history))
                if best and best.is_perfect:
                    break
        if best and best.is_convincing:
            break
    return best


async def remember_turns(chain: Chain, history: History, *, is_whole: bool) -> None:
    """Let the next request find this context by the newest turns of its history. `is_whole`: the
    history begins where the stored chat does."""
    if patch := history.metadata_patch((await chain.get())["metadata"], is_whole=is_whole):
        await chain.tenant.store.request("PATCH", f"{chain.path}/metadata", {"metadata": patch})


async def _match(chain: Chain, metadata: Json, history: History) -> Match | None:
    newest, before_seq, best = _Newest(), None, None
    # An app that sends its last turns may send many, and all of them are compared.
    for size in *PAGE_SIZES, *PAGE_SIZES[-1:] * (len(history.messages) // PAGE_SIZES[-1]):
        with briefly():
            page = await chain.context.page(
                before_seq=before_seq, limit=size, branch="all", media="reference"
            )
            newest.add(page.messages)
        best = await in_thread_if_large(lambda: _best_match(chain, metadata, history, newest))
        # In a chat that repeats itself, the first page may hide a better match.
        is_enough = best and (best.is_perfect if before_seq is None else best.is_convincing)
        if is_enough or (before_seq := page.previous) is None:
            break
    return best


def _best_match(chain: Chain, metadata: Json, history: History, newest: _Newest) -> Match | None:
    best = None
    for alignment in history.align(newest.seqs):
        if not alignment.answers:
            continue
        answer_end = history.answer_ends[alignment.answers - 1]
        answer_seq = newest.seqs.get(alignment.fingerprints[answer_end - 1], 0)
        is_at_end = answer_seq == newest.last_seq
        # One equal turn may be a greeting. Then the chats must not go on with different questions.
        has_equal_question = alignment.messages > answer_end or _is_part_of(
            history.messages[answer_end : answer_end + 1], newest.questions.get(answer_seq + 1, "")
        )
        if alignment.answers > 1 or is_at_end or has_equal_question:
            best = _better(best, Match(chain, metadata, history, alignment, newest.seqs, is_at_end))
        if best and best.is_perfect:
            break
    return best


def _better(first: Match | None, second: Match | None) -> Match | None:
    return max(filter(None, (first, second)), key=lambda match: match.rank, default=None)


def _is_part_of(questions: Sequence[Json], stored: str) -> bool:
    """Apps add the text of a file to the newest question, and leave it out in later requests."""
    return any(text and text in stored for text in map(text_of, questions))
