"""Ranges that the users' own workers replace.

A worker takes a range for a limited time and responds with a rewrite of it
(`POST /v1/contexts/{id}/compact`). Without a response in time, the next worker gets the range.
"""

from collections.abc import Sequence

from context_node.compactors.due import Key
from context_node.compactors.scheduler import CompactorRun, Scheduler
from context_node.contexts.api.requests import TakeRanges
from context_node.contexts.api.views import TakenRange
from context_node.replication.shard_directory import ShardDirectory

TAKEN_BYTES_MAX = 16 << 20
"""Size of the messages after which a worker gets no further range. A response that is too large for
the connection between two nodes would be lost with all its ranges."""


def is_full(taken: Sequence[TakenRange], limit: int) -> bool:
    """Whether a worker has as many ranges as one response may have."""
    return len(taken) >= limit or sum(len(one.messages) for one in taken) >= TAKEN_BYTES_MAX


class Leases:
    """The waiting ranges of the shards that this node leads."""

    def __init__(self, runs: Scheduler, shards: ShardDirectory) -> None:
        self._runs = runs
        self._shards = shards

    async def changed(self, timeout_s: float) -> None:
        """Wait until there may be a new range, at most `timeout_s`."""
        await self._runs.due.changed(timeout_s)

    async def take(self, request: TakeRanges) -> list[TakenRange]:
        """Reserve the ranges that are ready now, at most `request.limit`."""
        taken: list[TakenRange] = []
        for key in self._runs.ready_for_workers():
            if is_full(taken, request.limit):
                break
            if not key[1].startswith(request.prefix):
                continue
            if request.policy is None or request.policy == self._policy_name(key):
                run = await self._runs.begin(key)
                if run is not None:
                    taken.append(_taken(run))
        return taken

    def _policy_name(self, key: Key) -> str | None:
        replica = self._shards.held(key[0])
        context = None if replica is None else replica.context(key[1])
        return None if context is None else context.meta.config.policy.ref


def _taken(run: CompactorRun) -> TakenRange:
    return TakenRange(
        context_id=run.context_id,
        policy=run.policy,
        covers=run.covers,
        version=run.version,
        incarnation=run.incarnation,
        until_ms=run.until_ms,
        used_tokens=run.tokens,
        max_tokens=run.result_tokens_max,
        tokenizer=run.tokenizer,
        model=run.model,
        messages=run.messages,
    )
