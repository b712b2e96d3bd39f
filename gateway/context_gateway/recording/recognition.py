"""Finds the stored chat that a request continues, by comparing message text instead of ids.

A search of the chats' metadata yields candidates. Hashes of the messages then show how many of them
are equal, and the chat is continued from there. Two anonymous callers can send equal messages, so a
match never grants access to the chat's other messages (see `chain.View`).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from context_gateway.base.admission import briefly, in_thread_if_large
from context_gateway.protocol.errors import Json
from context_gateway.protocol.fingerprints import FINGERPRINT, Alignment, History
from context_gateway.protocol.histories import text_of
from context_gateway.recording.chain import Chain
from context_gateway.recording.tenants import Tenant
from context_gateway.recording.users import user_of
from contextstore import NotFound

CANDIDATES_MAX = 16
"""The maximum number of stored chats that one metadata search returns for comparison with a
request's messages. The most recently used chats are taken."""
PAGE_SIZES = (8, 64, 256, 256)
"""How many messages the first, second, third and fourth read fetch from a stored chat that is being
compared with a request. Reading starts at the newest message, and stops at a match."""
CONVINCING_ANSWERS = 4
"""How many of the model's answers in a request must equal those of a stored chat to accept the chat
as the right one, even though the last answer differs (for example, after an edit)."""


class Match(NamedTuple):
    """A stored chat that contains the first messages of a request's history."""

    chain: Chain
    metadata: Json
    history: History
    alignment: Alignment
    seqs: dict[str, int]
    """Maps the hash of each stored message that was read for the comparison to its sequence
    number."""
    is_at_end: bool
    """Whether the stored chat ends with the last model answer that it shares with the request,
    which means that nobody has continued the chat since."""

    @property
    def earlier_messages(self) -> int:
        """How many of the request's messages are already in the stored chat. The new question,
        meaning anything after the model's last answer, is never counted."""
        return min(self.alignment.messages, self.history.answer_ends[-1])

    @property
    def rank(self) -> tuple[int, bool, int]:
        """The sort key for choosing among stored chats that match a request; higher is better. The
        chat with the most matching messages wins, and in a tie, a chat that nobody has continued
        yet."""
        return self.earlier_messages, self.is_at_end, self.alignment.messages

    @property
    def is_convincing(self) -> bool:
        lacking = len(self.history.answer_ends) - self.alignment.answers
        return lacking == 0 or (lacking == 1 and self.alignment.answers >= CONVINCING_ANSWERS)

    @property
    def is_perfect(self) -> bool:
        return self.is_at_end and self.alignment.answers == len(self.history.answer_ends)

    def seq_at(self, position: int) -> int:
        """Return the sequence number of the stored copy of the request's message at index
        `position`."""
        return self.seqs[self.alignment.fingerprints[position]]


@dataclass(slots=True)
class _Newest:
    """The newest messages of a stored chat, collected page by page for comparison with a
    request."""

    last_seq: int = 0
    seqs: dict[str, int] = field(default_factory=dict)
    """Maps the hash of each stored message read so far to its sequence number."""
    questions: dict[int, str] = field(default_factory=dict)
    """The text of the user's most recent messages in the stored chat, keyed by sequence number."""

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
    tenant: Tenant,
    id_prefix: str,
    history: History,
    user: str | None,
    misses: list[Json] | None = None,
) -> Match | None:
    """Return the stored chat that best matches `history`, or None. Only chats of `user` whose ids
    start with `id_prefix` are searched.

    Each search asks all shards. So a caller that tries several parts of one history passes the same
    `misses`, which collects the filters that found nothing.
    """
    tried, best, misses = set[str](), None, [] if misses is None else misses
    for wanted in history.lookups():
        if wanted in misses:
            continue
        page = await tenant.store.list_page(
            id_prefix, metadata=wanted, newest_first=True, limit=CANDIDATES_MAX
        )
        if not page.contexts:
            misses.append(wanted)
        for info in page.contexts:
            if info.id not in tried and user_of(info.metadata) == user:
                tried.add(info.id)
                best = _better(best, await _match(Chain(tenant, info.id), info.metadata, history))
                if best and best.is_perfect:
                    break
        if best and best.is_convincing:
            break
    return best


async def continued_chat(chain: Chain, history: History, user: str | None) -> Match | None:
    """Return the match if this chat belongs to `user`, and ends with the last answer of `history`.
    It needs no search."""
    try:
        info = await chain.get()
    except NotFound:
        return None
    if info["status"] != "active" or user_of(info["metadata"]) != user:
        return None
    match = await _match(chain, info["metadata"], history)
    return match if match and match.is_perfect else None


async def remember_turns(chain: Chain, history: History, *, is_whole: bool) -> None:
    """Save hashes of the latest turns of `history` in the stored chat's metadata, so that the next
    request can find the chat without an id.

    `is_whole` is true if `history` starts at the beginning of the stored chat.
    """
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
