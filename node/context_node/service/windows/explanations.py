"""Explains a window: what became of each message, and why."""

from context_node.admission.scheduler import next_slice
from context_node.contexts.compaction.explanations import Explanation
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.erasures import erased_seqs
from context_node.contexts.shard.past_windows import RewriteRecord, read_rewrite
from context_node.messages.parts import encode_json
from context_node.replication.replica import Replica

REWRITES_MAX = 20_000
"""Maximum number of rewrites that an explanation reads. What left before them is `unknown`."""


async def explain_window(
    replica: Replica, context: Context, version: int, explanation: Explanation
) -> bytes:
    """The JSON of a finished `explanation` of a window at `version`. Reads the rewrites that led to
    it, the newest first."""
    await replica.stored()
    unknown_to = 0
    rewrite: RewriteRecord | None = None
    for count in range(REWRITES_MAX + 1):
        found = replica.store.last_rewrite(context.ordinal, version)
        if found is None or explanation.is_complete:
            break
        former, rewrite = rewrite, read_rewrite(found.record)
        if former is not None and (rewrite.last_seq < 0 or count == REWRITES_MAX):
            unknown_to = former.last_seq
            break
        explanation.read(found.version, rewrite.why)
        version = found.version - 1 if rewrite.base_version is None else rewrite.base_version
        # Other requests run between, because the window of a rewrite may have many entries.
        await next_slice()
    erased = erased_seqs(context.meta.erasures)
    return encode_json(
        [
            {"from_seq": first, "to_seq": last, **cause.facts()}
            | explanation.additions(first, last)
            for first, last, cause in explanation.end(unknown_to, erased)
        ]
    )
