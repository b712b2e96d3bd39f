"""Finds the request that the node has made for a step of an answer."""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from context_node.cluster.replication.replica import Replica
from context_node.service.history import HistoryReader
from context_node.state.api.errors import Unprocessable
from context_node.state.api.marks import TURN
from context_node.state.api.requests import ReadWindow
from context_node.state.api.sent import Sent, decode_sent
from context_node.state.apply.checks import check_seq
from context_node.state.shard.context import Context, ContextMeta
from context_node.state.window.stored_items import info_decoder
from context_windows.messages.parts import CALL_AND_RESULT, RESULT

MESSAGES_MAX = 1_000
"""How far back a framework's run is searched for the request with which it began."""

OWN_STEP = (
    "Your app or its framework has built this step's request itself. This is only the store's part:"
    " the request of the earlier step {seq}."
)
UNSEEN = (
    "The store has no record of a request for this message. This is only the store's part: its"
    " window at that time, with today's settings."
)
NO_PROMPT = "The instructions and tools of that time are not stored, so they are missing here."
CHANGED = "The model got messages that were erased or have got other content since: {seqs}."
CHANGED_SEQS_MAX = 10
"""How many of them the warning names. `sent.changed` has all."""
REDACTED = "A message was erased since, so a summary, a quote or the passages are missing here."
SHARED = "The request also quoted the user's other chats. Such quotes are not stored."


class Step(NamedTuple):
    seq: int
    """The message that has the record."""
    sent: Sent
    warning: str = ""
    """Why this is not the request of the step that was named."""

    def reading(self, request: ReadWindow) -> ReadWindow:
        """Return the read that gives this request, in the format that the caller wants."""
        sent = self.sent
        return replace(
            request,
            at_version=sent.version,
            model=sent.read_model,
            model_family=sent.read_family,
            budget_tokens=sent.budget_tokens,
            has_cache_marks=request.has_cache_marks and sent.has_cache_marks,
            without=sent.without,
            note=sent.note,
        )

    def restore_settings(self, meta: ContextMeta) -> None:
        """Give a copy of a context's record the settings of that time."""
        sent = self.sent
        if sent.token_budget:
            names = {"model": sent.model, "alias": sent.alias, "tokenizer": sent.tokenizer}
            meta.config = replace(meta.config, token_budget=sent.token_budget, **names)
            meta.window.extras = (sent.calibration,) * 3


async def find_step(histories: HistoryReader, replica: Replica, context: Context, seq: int) -> Step:
    """Return the newest request that the node has made for a message of the model or an earlier one
    of its answer. Raises `MessageNotFound`, and `Unprocessable` for a message of anybody else."""
    check_seq(context.meta, seq)
    at, has_own_steps, first_version, turn = seq, False, 0, None
    for _ in range(MESSAGES_MAX):
        (row,) = await histories.stored_messages(replica, context, [(at, at)])
        info, mark = info_decoder.decode(row.info), _turn_of(row.body)
        if at == seq:
            if info.role != "assistant" or not info.parts:
                text = f"Message {seq} is erased, or is not the model's. Name a step of an answer."
                raise Unprocessable(text, field="for_seq")
            first_version, turn = info.first_version, mark
        elif mark == turn:
            has_own_steps |= any(part.kind in (RESULT, CALL_AND_RESULT) for part in info.parts)
        elif mark is not None:
            break
        if info.sent and mark == turn:
            sent = decode_sent(info.sent)
            warning = OWN_STEP.format(seq=at) if has_own_steps else "" if sent.format else UNSEEN
            return Step(at, sent, warning)
        if turn is None or not (at := context.meta.tree.parent(at)):
            break
    return Step(seq, Sent(first_version - 1, None), UNSEEN)


def changed_warning(seqs: Sequence[int]) -> str:
    """Return the warning about messages that have changed since a request; empty for none."""
    named = [*map(str, seqs[:CHANGED_SEQS_MAX]), *(["…"] if seqs[CHANGED_SEQS_MAX:] else [])]
    return CHANGED.format(seqs=", ".join(named)) if seqs else ""


def _turn_of(body: bytes) -> object:
    return msgspec.json.decode(body)["metadata"].get(TURN)
