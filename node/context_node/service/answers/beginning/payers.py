"""Decides who pays for a turn, and asks that payer's limits.

- A new question and a regeneration count one answer, and must pass all limits. So does a fork's
  retry of an answer that it has copied.
- Any other retry and a continuation count none, and must pass those on tokens and cost.
- An approval, a takeover and a repeat are never refused.
"""

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import msgspec

from context_node.service.answers.content import tool_parts
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.state.api.requests import Append
from context_node.state.shard.members import OWNER, user_id
from context_windows.formats.senders import Sender


async def admit_answer(ref: ContextRef, sender: Sender) -> None:
    if ref.billing is not None:
        await ref.billing.admit_answer(payer_of(ref, sender))


async def admit_call(ref: ContextRef, sender: Sender) -> None:
    if ref.billing is not None:
        await ref.billing.admit_call(payer_of(ref, sender))


async def admit_next_form(ref: ContextRef, sender: Sender, seq: int) -> None:
    """Check a request that goes on in the open answer `seq`, unless that waits for an approval."""
    if ref.billing is None:
        return
    stored = ref.open_message(seq)
    if stored is not None and tool_parts.asking(stored.parts):
        name_sender(ref, sender)
    else:
        await admit_call(ref, sender)


def name_sender(ref: ContextRef, sender: Sender) -> None:
    if ref.billing is not None:
        ref.billing.name_sender(payer_of(ref, sender))


def counting(ref: ContextRef, is_new: bool = True) -> AbstractContextManager[None]:
    """Let the one entry of the block count an answer, if it `is_new`."""
    return ref.billing.counting() if ref.billing is not None and is_new else nullcontext()


def payer_of(ref: ContextRef, sender: Sender, append: Append | None = None) -> str:
    """Return the user who has sent a question. Only a member's question names its sender, so any
    other is the owner's. `append` has the owner of a context that it is about to create."""
    if sender.user:
        return sender.user
    metadata: Mapping[str, Any] = msgspec.json.decode(ref.meta.metadata) if ref.exists else {}
    if append and append.settings and (given := append.settings.given):
        metadata = {**(given.default_metadata or {}), **metadata, **(given.metadata or {})}
    return user_id(metadata.get(OWNER)) or ""
