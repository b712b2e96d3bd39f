"""Deletes a response for good."""

from context_gateway.chains.chain import Chain, Stored


async def delete_response(chain: Chain, stored: Stored) -> None:
    """Erase its input, its output and its record. A conversation keeps its items. The record goes
    last, so the request can be repeated after a failure."""
    record, first_output = stored.record, stored.seq - len(stored.record.outputs)
    seqs: list[int] = []
    if "conversation" not in record.response:
        seqs = [*range(first_output, stored.seq)]
        if not await _shares_input(chain, stored, first_output):
            if not record.parent_seq and (await chain.context.info()).last_seq == stored.seq:
                return await chain.context.delete(purge=True)
            found = await chain.items(record.parent_seq, record.input_seq, stored.seq, 10**6)
            seqs += [seq for seq, _ in found.items]
    for seq in [*seqs, stored.seq]:
        await chain.context.erase_message(seq)


async def _shares_input(chain: Chain, stored: Stored, first_output: int) -> bool:
    """Whether an equal request has another response to the same messages."""
    page = await chain.get("/messages", through=stored.seq, from_seq=first_output, limit=1)
    for seq in page["siblings"].get(str(first_output), ()):
        if seq != first_output:
            other = await chain.context.page(after_seq=seq - 1, limit=1, branch="all")
            if not other.erased:
                return True
    return False
