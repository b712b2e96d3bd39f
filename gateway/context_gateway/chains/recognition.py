"""Finds the stored chat that a history continues, by matching text instead of ids.

A search of the chats' metadata only yields candidates. Fingerprints (running hashes, see
`protocol.recognition`) then prove how many messages are equal, and the chat is continued from
there. Callers who name no user and send equal messages cannot be told apart, so a match never
grants access to the chat's other messages (see `chain.View`).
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
"""The maximum number of stored chats that one lookup compares, most recently used first."""
PAGE_SIZES = (8, 64, 256, 256)
"""The sizes of the successive pages in which a candidate chat's messages are read, newest first,
until they match the history."""
CONVINCING_ANSWERS = 4
"""The number of matching model answers that ends the search even if the history's last answer does
not match, as happens after an edit."""


class Match(NamedTuple):
    """A stored chat that contains the first messages of a request's history."""

    chain: Chain
    metadata: Json
    history: History
    alignment: Alignment
    seqs: dict[str, int]
    """Maps the fingerprints of the chat's newest messages to their sequence numbers."""
    is_at_end: bool
    """Whether the last matching model answer is also the last message of the stored chat."""

    @property
    def earlier_messages(self) -> int:
        """The number of matching messages, not counting any after the history's last model
        answer."""
        return min(self.alignment.messages, self.history.answer_ends[-1])

    @property
    def rank(self) -> tuple[int, bool, int]:
        """The sort key for matches; higher is better. Among chats with equally many matching
        messages, a chat that nobody has continued yet wins."""
        return self.earlier_messages, self.is_at_end, self.alignment.messages

    @property
    def is_convincing(self) -> bool:
        lacking = len(self.history.answer_ends) - self.alignment.answers
        return lacking == 0 or (lacking == 1 and self.alignment.answers >= CONVINCING_ANSWERS)

    @property
    def is_perfect(self) -> bool:
        return self.is_at_end and self.alignment.answers == len(self.history.answer_ends)

    def seq_at(self, position: int) -> int:
        """Return the sequence number of the stored message that matches the history at
        `position`."""
        return self.seqs[self.alignment.fingerprints[position]]


@dataclass(slots=True)
class _Newest:
    """The newest messages read so far from a candidate chat, across all its branches."""

    last_seq: int = 0
    seqs: dict[str, int] = field(default_factory=dict)
    """Maps each message's fingerprint to its sequence number."""
    questions: dict[int, str] = field(default_factory=dict)
    """The text of each user message on the newest page, keyed by sequence number."""

    def add(self, messages: list[Json]) -> None:
        """Add a page of messages that are older than all messages added so far."""
        if messages and not self.last_seq:
            self.last_seq = messages[-1]["seq"]
            asked = (each for each in messages if each["role"] == "user")
            self.questions = {each["seq"]: text_of({"content": each["parts"]}) for each in asked}
        for message in reversed(messages):
            # In a recorded chat, a message's id is its fingerprint. The record of a response
            # repeats the fingerprint of its last item.
            if fingerprint := message["metadata"].get(FINGERPRINT) or message.get("id"):
                self.seqs.setdefault(fingerprint, message["seq"])


async def find_match(
    tenant: Tenant, id_prefix: str, history: History, user: str | None
) -> Match | None:
    """Return the stored chat that best matches `history`, or None. Only chats of `user` whose ids
    start with `id_prefix` are searched."""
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
    """Index the history's newest turns in the stored chat's metadata, so that the next request
    finds the chat. `is_whole` is true if the history starts at the beginning of the stored chat."""
    if patch := history.metadata_patch((await chain.get())["metadata"], is_whole=is_whole):
        await chain.tenant.store.request("PATCH", f"{chain.path}/metadata", {"metadata": patch})


async def _match(chain: Chain, metadata: Json, history: History) -> Match | None:
    newest, before_seq, best = _Newest(), None, None
    # Add pages for a long history: if an app sends only its last turns, all of them are compared.
    for size in *PAGE_SIZES, *PAGE_SIZES[-1:] * (len(history.messages) // PAGE_SIZES[-1]):
        with briefly():
            page = await chain.context.page(
                before_seq=before_seq, limit=size, branch="all", media="reference"
            )
            newest.add(page.messages)
        best = await in_thread_if_large(lambda: _best_match(chain, metadata, history, newest))
        # In a repetitive chat, an imperfect match on the first page may hide a better, older one.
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
        # A single matching turn may be just a greeting. It counts only if the stored chat ends
        # there, or continues with the same question.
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
    """Whether the `stored` text contains the text of one of the `questions`. Equality is too
    strict, because apps add a file's text to the newest question and omit it in later requests."""
    return any(text and text in stored for text in map(text_of, questions))
