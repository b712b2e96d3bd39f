"""Exports what a user has said in somebody else's chat, and the answers to it."""

from collections.abc import Callable
from typing import Any

import msgspec

from context_node.http.handlers.audiences import message_for, tombstone
from context_node.service.service import Service
from context_node.state.shard.audit import subject_hash
from context_node.state.shard.members import OWNER, SHARED_CHAT


def member_fields(context_id: str, user: str) -> dict[str, Any]:
    """Return the fields of the export's line. It has an id of its own, so that an import makes it
    a chat of this user, and never mixes it with the original."""
    id = f"{context_id}~{subject_hash(user)[:8]}"
    return {"id": id, "metadata": {OWNER: user, SHARED_CHAT: context_id}}


async def only_exchanges_of(
    service: Service, context_id: str, user: str
) -> Callable[[bytes], bytes]:
    """Return a function that makes the messages of others look erased. Those after the user's last
    exchange become empty, because the user may have left the chat then."""
    own = set(await service.member_erasures.said_by(context_id, user, set()))
    last_seq = max(own, default=0)

    def redact(body: bytes) -> bytes:
        seq = msgspec.json.decode(body)["seq"]
        if seq > last_seq:
            return b""
        shown = message_for("member", body) if seq in own else None
        return shown or tombstone(body)

    return redact
