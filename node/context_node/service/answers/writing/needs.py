"""Keeps a running turn from the calls that lack their approval. `handouts.py` has the rules."""

from dataclasses import dataclass

from context_node.service.answers.content import calls
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.intents import Output, Pause
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.answers.writing import handouts, writes
from context_node.service.answers.writing.writes import Situation
from context_node.state.api.errors import Stale
from context_node.state.api.requests import Append
from context_node.state.api.turns import ToolCall


@dataclass(frozen=True, slots=True)
class Needs:
    """Hold the context's lock."""

    log: TurnLog

    async def follow(self, ref: ContextRef, output: Output) -> None:
        """Guard the tools whose need was stored while the turn ran, before this output counts."""
        turn = ref.turn
        if not (names := handouts.new_needs(turn, ref.tool_rules())):
            return
        answered = calls.result_ids(part for each in output.messages for part in each.parts)
        with ref.unchanged():
            earlier = await StoredAnswers(self.log.histories, ref).calls(turn)
        new = handouts.guarding(turn, names, [call for call in earlier if call.id not in answered])
        if new != turn:
            await self.log.change(ref, new)
        if not ref.is_run_by(turn.token):
            raise Stale("A clear or an erasure has stopped the turn.")

    async def pause_if_due(self, ref: ContextRef, token: str) -> None:
        """Pause the writer's turn if its next call lacks an approval."""

        async def attempt() -> None:
            open_calls = await self.calls_to_guard(ref) if ref.is_run_by(token) else []
            if open_calls and handouts.must_pause(open_calls, ref.turn):
                pause = Pause(Output(), [open_calls[0].id])
                messages, change = writes.of_pause(pause, Situation(ref.turn, open_calls))
                async with self.log.on_branch_of(ref, ref.turn.tip_seq):
                    await self.log.write(ref, Append(messages), change)

        if ref.newest and ref.turn.guarded:
            await self.log.write_locks.repeat(ref.id, attempt)

    async def calls_to_guard(self, ref: ContextRef) -> list[ToolCall]:
        """Return the turn's open calls if it has guarded tools. Other turns need no such read."""
        return await self.open_calls(ref) if ref.turn.guarded else []

    async def open_calls(self, ref: ContextRef) -> list[ToolCall]:
        if not ref.turn.calls:
            return []
        with ref.unchanged():
            return await StoredAnswers(self.log.histories, ref).calls(ref.turn)
