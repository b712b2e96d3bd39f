"""P4, P13: every pending write is completed, and only the entry with its index and term gives it a
result."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from context_node.cluster.replication.pending import STEP_DOWN_WAIT_ELECTIONS, Proposal, Proposals
from context_node.state.api.errors import OutcomeUnknown
from context_node.state.api.results import CommandResult
from context_node.state.shard.commands import NEWEST_RULES, Tombstone

ELECTION = 10
OUTLIVE = STEP_DOWN_WAIT_ELECTIONS * ELECTION
DONE = cast(CommandResult, "a result")


def run(check: Callable[[], Any]) -> None:
    async def checking() -> None:
        check()

    asyncio.run(checking())


def proposal(term: int, size: int = 10) -> Proposal:
    command = Tombstone("c", 1, NEWEST_RULES)
    return Proposal(term, command, size, asyncio.get_running_loop().create_future())


def is_unknown(one: Proposal) -> bool:
    return one.result.done() and isinstance(one.result.exception(), OutcomeUnknown)


def test_p4_an_applied_write_is_completed_and_removed() -> None:
    def check() -> None:
        waiting, one = Proposals(), proposal(1)
        waiting.add(7, one)
        assert (len(waiting), waiting.queued_bytes) == (1, 10)
        assert waiting.at(7) is one and waiting.at(8) is None
        one.result.set_result(DONE)
        waiting.done(7, one)
        assert (len(waiting), waiting.queued_bytes) == (0, 0)
        assert one.result.result() == DONE

    run(check)


def test_p13_an_entry_without_a_result_leaves_an_unknown_outcome() -> None:
    """For example the empty entry of a new leader, or a change of members."""

    def check() -> None:
        waiting, one = Proposals(), proposal(1)
        waiting.add(7, one)
        waiting.done(7, one)
        assert is_unknown(one) and not waiting

    run(check)


def test_p4_writes_wait_for_a_while_after_their_leader_steps_down() -> None:
    def check() -> None:
        waiting, early, late = Proposals(), proposal(1), proposal(3)
        waiting.add(7, early)
        waiting.note_step_down(100)
        assert waiting.queued_bytes == 0
        waiting.tick(110, ELECTION)
        # The replica leads again and is replaced again. The time of each write starts when its own
        # leader steps down.
        waiting.add(8, late)
        assert waiting.queued_bytes == 10
        waiting.tick(100 + OUTLIVE - 1, ELECTION)
        assert not early.result.done()
        waiting.note_step_down(120)
        waiting.tick(100 + OUTLIVE, ELECTION)
        assert is_unknown(early) and not late.result.done()
        waiting.tick(120 + OUTLIVE, ELECTION)
        assert is_unknown(late) and not waiting

    run(check)


def test_writes_have_no_time_limit_while_their_leader_leads() -> None:
    def check() -> None:
        waiting, old, new = Proposals(), proposal(1), proposal(3)
        waiting.add(7, old)
        waiting.note_step_down(0)
        waiting.add(8, new)
        waiting.tick(OUTLIVE, ELECTION)
        waiting.tick(100 * OUTLIVE, ELECTION)
        assert is_unknown(old) and not new.result.done()
        assert waiting.queued_bytes == 10

    run(check)


def test_p4_a_write_whose_index_is_used_again_was_truncated() -> None:
    def check() -> None:
        waiting, truncated, own = Proposals(), proposal(1), proposal(3)
        waiting.add(7, truncated)
        waiting.note_step_down(0)
        waiting.add(7, own)
        assert is_unknown(truncated) and waiting.at(7) is own and waiting.queued_bytes == 10

    run(check)


@pytest.mark.parametrize("is_gone", [False, True])
def test_p4_give_up_completes_every_write(is_gone: bool) -> None:
    def check() -> None:
        waiting, one = Proposals(), proposal(1)
        waiting.add(7, one)
        if is_gone:
            one.result.cancel()
        waiting.give_up()
        assert one.result.cancelled() if is_gone else is_unknown(one)
        assert (len(waiting), waiting.queued_bytes) == (0, 0)

    run(check)
