"""Deletes responses and items for good."""

from collections.abc import Sequence
from contextlib import aclosing, suppress

from context_gateway.chains.chain import Chain, Stored, stored_response
from contextstore import NotFound


async def delete_response(chain: Chain, stored: Stored) -> None:
    """Erase its input, its output and its record; with the last response of a chain, all of it. A
    conversation keeps its items. The record goes last, so the request can be repeated."""
    record, first_output = stored.record, stored.seq - len(stored.record.outputs)
    seqs: list[int] = []
    if "conversation" not in record.response:
        async with chain.turn:  # This gateway commits no child between the check and the purge.
            if not await _has_other_response(chain, stored):
                return await chain.context.delete(purge=True)
        seqs = [*range(first_output, stored.seq)]
        if not await _shares_input(chain, stored, first_output):
            found = await chain.items(record.parent_seq, record.input_seq, stored.seq, 10**6)
            seqs += [seq for seq, _ in found.items]
    await erase_with_copies(chain, [*seqs, stored.seq])


async def erase_with_copies(chain: Chain, seqs: Sequence[int]) -> None:
    """Erase messages of a chain, and their copies in its forks. The forks come first, so that a
    request that has failed there can be repeated."""
    await _erase_in_forks(chain, seqs)
    erased = [await chain.context.erase_message(seq) for seq in seqs]
    if any(each.forks or not each.forks_complete for each in erased):
        await _erase_in_forks(chain, seqs)  # Another request may have made one since.


async def _erase_in_forks(chain: Chain, seqs: Sequence[int]) -> None:
    for fork in await chain.forks():
        for seq in seqs:
            if seq <= fork.metadata["forked_at_seq"]:
                with suppress(NotFound):  # The fork is purged, or has another branch.
                    await chain.tenant.store.context(fork.id).erase_message(seq)


async def _has_other_response(chain: Chain, stored: Stored) -> bool:
    messages = chain.context.history(newest_first=True, branch="all", media="reference")
    async with aclosing(messages):
        async for message in messages:
            if message["seq"] != stored.seq and stored_response(message):
                return True
    return False


async def _shares_input(chain: Chain, stored: Stored, first_output: int) -> bool:
    """Whether an equal request has another response to the same messages."""
    page = await chain.get("/messages", through=stored.seq, from_seq=first_output, limit=1)
    for seq in page["siblings"].get(str(first_output), ()):
        if seq != first_output:
            other = await chain.context.page(after_seq=seq - 1, limit=1, branch="all")
            if not other.erased:
                return True
    return False
