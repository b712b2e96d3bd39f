"""Permanently deletes conversations, responses and items of the Responses API from the store,
including any copies of them."""

from collections.abc import Sequence
from contextlib import aclosing, suppress

from context_gateway.protocol.ids import INPUT, group_of, is_chain
from context_gateway.recording.chain import ALL_ITEMS, Chain, Stored, stored_response
from context_gateway.recording.writes import Opened
from contextstore import NotFound


async def delete_conversation(chain: Chain) -> None:
    """Permanently delete a conversation, and all stored chats that were copied from it."""
    # Delete the copies first, so that the request can be retried if it fails partway.
    await _purge_forks(chain)
    await chain.context.delete(purge=True)
    await _purge_forks(chain)  # Another request may have created a fork in the meantime.


async def delete_item(chain: Chain, seq: int) -> None:
    """Permanently erase the item with the sequence number `seq` from a conversation and its
    copies."""
    newest = await chain.newest()
    head_seq = newest["seq"] if newest else 0
    # If this is the only item left, also erase the input of requests that never got a response.
    if not (await chain.items(0, head_seq, head_seq, 1)).has_more:
        async for message in chain.context.history(branch="all", media="reference"):
            group = group_of(message.get("id"))
            if group and group.nonce == INPUT and message["seq"] != seq and message["parts"]:
                await chain.context.erase_message(message["seq"])
    await _erase_with_copies(chain, [seq])


async def erase_refused(chain: Chain, opened: Opened) -> None:
    """Erase the stored input of a rejected request, unless an identical request has already stored
    a response to that input."""
    head_seq = opened.input_seq
    async with chain.turn:
        await _forget_instructions(chain)
        if (await chain.get("/messages", through=head_seq, limit=1))["head_seq"] == head_seq:
            found = await chain.items(opened.parent_seq, head_seq, head_seq, len(opened.items))
            # Erase the last item first, because that is the one that `commit` checks.
            for seq, _ in reversed(found.items):
                await chain.context.erase_message(seq)


async def delete_response(chain: Chain, stored: Stored) -> None:
    """Permanently erase a stored response, together with its input and output items.

    If the response belongs to a conversation, those items stay in the conversation. Otherwise, if
    it is the only response of its chat, the whole chat is deleted.
    """
    record, first_output = stored.record, stored.seq - len(stored.record.outputs)
    seqs: list[int] = []
    if "conversation" not in record.response:
        # The lock stops this gateway from storing a response between the check and the purge.
        async with chain.turn:
            if not await _has_other_response(chain, stored):
                return await chain.context.delete(purge=True)
        seqs = [*range(first_output, stored.seq)]
        if not await _shares_input(chain, stored, first_output):
            found = await chain.items(record.parent_seq, record.input_seq, stored.seq, ALL_ITEMS)
            seqs += [seq for seq, _ in found.items]
    await _forget_instructions(chain)
    # Erase the response's record last, so that the request can be retried if it fails partway.
    await _erase_with_copies(chain, [*seqs, stored.seq])


async def _purge_forks(chain: Chain) -> None:
    for fork in await chain.forks():
        if is_chain(fork.id):
            await chain.tenant.store.context(fork.id).delete(purge=True)


async def _forget_instructions(chain: Chain) -> None:
    """Remove the last request's instructions and tools, which the store keeps with the chat."""
    # The store keeps the settings of the last window read, so reading a window without instructions
    # and tools removes them. The other settings are repeated, or the window would shrink.
    info = await chain.get()
    kept = {name: info.get(name) for name in ("model", "model_family")}
    context = chain.tenant.store.context(
        chain.id, **kept, budget=info["token_budget"], instructions=None, tools=None
    )
    await context.window("openai", segments=False)


async def _erase_with_copies(chain: Chain, seqs: Sequence[int]) -> None:
    """Erase the messages with the sequence numbers `seqs` from a stored chat, and from all chats
    that were copied from it."""
    # Erase in the copies first, so that the request can be retried if it fails partway.
    await _erase_in_forks(chain, seqs)
    erased = [await chain.context.erase_message(seq) for seq in seqs]
    if any(each.forks or not each.forks_complete for each in erased):
        # Another request may have created a fork in the meantime.
        await _erase_in_forks(chain, seqs)


async def _erase_in_forks(chain: Chain, seqs: Sequence[int]) -> None:
    for fork in await chain.forks():
        for seq in seqs:
            if seq <= fork.metadata["forked_at_seq"]:
                with suppress(NotFound):  # The fork was purged, or copied a different branch.
                    await chain.tenant.store.context(fork.id).erase_message(seq)


async def _has_other_response(chain: Chain, stored: Stored) -> bool:
    messages = chain.context.history(newest_first=True, branch="all", media="reference")
    async with aclosing(messages):
        async for message in messages:
            other = stored_response(message)
            # Ignore the responses that a fork has copied from its conversation.
            if other and other.seq != stored.seq and "conversation" not in other.record.response:
                return True
    return False


async def _shares_input(chain: Chain, stored: Stored, first_output: int) -> bool:
    """Whether an identical request has stored another response to the same input messages."""
    page = await chain.get("/messages", through=stored.seq, from_seq=first_output, limit=1)
    for seq in page["siblings"].get(str(first_output), ()):
        if seq != first_output:
            other = await chain.context.page(after_seq=seq - 1, limit=1, branch="all")
            if not other.erased:
                return True
    return False
