"""Changes a turn's window after its model's provider has refused it, so that the chat goes on.

- A window that is too large gets a lower budget (`budgets.py`).
- Otherwise the turn may try a window without the earlier messages that are suspect. Those that are
  proven are hidden once the model has answered without them.
- If an error in unknown words survives that trial, the turn tries a much lower budget.

A writer that cannot ask its model again leaves the next of these steps to the next turn.

Hold the context's lock, and decide again after `Stale`.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.service.answers.content.messages import has_content
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.refusals import remedies
from context_node.service.answers.refusals.budgets import NEWEST_MAX, Budgets
from context_node.service.answers.refusals.deadlines import READ_S, WRITE_S, optional
from context_node.service.answers.refusals.suspects import Suspects
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.intents import Output
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.contexts.settings import ContextSettings
from context_node.state.api.requests import Append
from context_node.state.api.turns import TurnResult
from context_node.state.apply.switches import all_pins
from context_node.state.shard.turns import Trial
from context_windows.preparation.new_messages import NewMessage
from context_windows.refusals import Reading, Reason
from context_windows.window.extents import held_ranges
from context_windows.window.ranges import merged

logger = logging.getLogger("contextstore.service")

REPEATS_MAX = 2
"""How often a turn's model is asked again."""

GUESSES_MAX = 3
"""After more failed answers in a row, no guessed budget waits for the next question. The cause is
then not the size, and may be gone by the time of that question."""


@dataclass(frozen=True, slots=True)
class Refusals:
    log: TurnLog
    settings: ContextSettings
    now_ms: Callable[[], int]

    async def remedy(self, ref: ContextRef, refusal: Reading) -> TurnResult:
        """Prepare another window for the running turn, if that may help."""
        result = TurnResult("running")
        if ref.turn.refusals >= REPEATS_MAX or refusal.reason is None:
            return result
        step: Trial | int | None = None
        async with optional(ref.id, READ_S):
            step = await self._next_step(ref, refusal)
        trial, budget = ref.turn.trial, 0
        if isinstance(step, Trial):
            trial = step
        elif not (step and (budget := await self._try_budget(ref, step))):
            return result
        elif trial is not None and refusal.sizes is None:
            trial = replace(trial, hides=())  # The size may be all that makes the difference.
        await self.log.change(ref, replace(ref.turn, refusals=ref.turn.refusals + 1, trial=trial))
        return replace(result, asks_again=True, token_budget=budget)

    async def note_output(self, ref: ContextRef, output: Output) -> TurnResult | None:
        """Confirm the turn's trials if its model has spoken. Returns the writer's news."""
        budgets = self._budgets(ref)
        if ref.turn.trial is None and not budgets.is_on_trial:
            return None
        if not remedies.has_spoken(output, self.log.draft_so_far(ref)):
            return None
        hidden: tuple[int, ...] = ()
        async with optional(ref.id, WRITE_S):
            if budgets.is_on_trial:
                await budgets.keep()
            hidden = await self._confirm_trial(ref)
        return TurnResult("running", hidden=hidden)

    async def note_last_output(self, ref: ContextRef, output: Output) -> TurnResult | None:
        """As `note_output`, for a write that ends the turn. After a refusal, only the next question
        can gain from a lower budget."""
        if news := await self.note_output(ref, output):
            return news
        budget = None
        if (refusal := remedies.refusal_in(output)) and refusal.reason is not None:
            async with optional(ref.id, READ_S):
                budget = await self._budget_for_next_turn(ref, refusal)
        if budget:
            return TurnResult("failed", token_budget=await self._try_budget(ref, budget))
        if (budgets := self._budgets(ref)).is_on_trial:
            async with optional(ref.id, WRITE_S):
                await budgets.take_back()
                return TurnResult("failed", is_budget_restored=True)
        return None

    async def conclude(
        self, ref: ContextRef, refusal: Reading, said: Sequence[NewMessage]
    ) -> tuple[Reason | None, Trial | None]:
        """Return the mark `REFUSED` for an answer that ends with this refusal, and the trial with
        which the next turn begins. `said` are the turn's last messages."""
        mark: Reason | None = "unknown"
        trial = None
        async with optional(ref.id, READ_S):
            suspects = await self._suspects(ref, refusal)
            mark = None if suspects is None else suspects.reason_against_own(ref.trial)
            if suspects is not None:
                trial = await self._trial_for_next_turn(ref, suspects, said)
        return mark, trial

    async def lift_old_limits(self, ref: ContextRef) -> None:
        """Let a question try the whole budget again, because a provider's limit may have risen."""
        await self._budgets(ref).lift_old_limits()

    async def _next_step(self, ref: ContextRef, refusal: Reading) -> Trial | int | None:
        """Return the trial or the budget with which to ask again."""
        budgets = self._budgets(ref)
        suspects = await self._suspects(ref, refusal)
        if trial := suspects and suspects.next_trial(ref.trial):
            return trial
        if refusal.sizes is not None:
            return budgets.for_sizes(refusal.sizes, may_ask_again=True)
        if not self._may_guess(ref, refusal):
            return None
        failures = await budgets.failures()
        # One error in unknown words is no reason to shrink a chat, unless that has helped before.
        if not (failures.answer_count or ref.trial):
            return budgets.after_earlier_limit()
        return budgets.much_lower(failures)

    async def _budget_for_next_turn(self, ref: ContextRef, refusal: Reading) -> int | None:
        budgets = self._budgets(ref)
        if refusal.sizes is not None:
            return budgets.for_sizes(refusal.sizes, may_ask_again=False)
        if not self._may_guess(ref, refusal):
            return None
        failures = await budgets.failures()
        if failures.answer_count > GUESSES_MAX:
            return None
        if not failures.answer_count and (budget := budgets.after_earlier_limit()):
            return budget
        suspects = await self._suspects(ref, refusal)
        assert suspects is not None
        has_no_trial = failures.answer_count and suspects.next_trial(None) is None
        is_due = ref.trial or has_no_trial or suspects.may_have_helped_by_size
        return budgets.much_lower(failures) if is_due else None

    def _may_guess(self, ref: ContextRef, refusal: Reading) -> bool:
        """Whether a guessed budget may follow. A turn that asks again tries only one."""
        budgets = self._budgets(ref)
        has_tried = budgets.is_on_trial and ref.turn.refusals > 0
        return refusal.may_be_size and budgets.may_guess and not has_tried

    async def _try_budget(self, ref: ContextRef, budget: int) -> int:
        """Returns the budget, or 0 if it could not be set."""
        lowered = 0
        async with optional(ref.id, WRITE_S):
            lowered = await self._budgets(ref).try_out(budget)
        return lowered

    async def _trial_for_next_turn(
        self, ref: ContextRef, suspects: Suspects, said: Sequence[NewMessage]
    ) -> Trial | None:
        """Return the trial that a failed turn has not made, because its writer could not ask again
        without the risk of running a tool twice."""
        if ref.turn.refusals:
            return None
        history = StoredAnswers(self.log.histories, ref)
        with ref.unchanged():
            steps = await history.steps(ref.turn.last.seq, ref.turn.last_seq)
        # A model that has spoken has accepted the earlier messages.
        parts = [step.parts for step in steps] + [message.parts for message in said]
        if any(map(has_content, parts)):
            return None
        trial = suspects.next_trial(ref.trial)
        if trial and suspects.reading.may_be_size and self._budgets(ref).has_trial:
            return replace(trial, hides=())  # The size may be all that makes the difference.
        return trial

    async def _confirm_trial(self, ref: ContextRef) -> tuple[int, ...]:
        """Hide the proven suspects, without which the model has just spoken. Returns their seqs."""
        if (trial := ref.trial) is None or not trial.hides:
            return ()
        await self.log.writes.hide_all(ref.id, trial.hides)
        note = NewMessage("system", [{"type": "text", "text": trial.note}])
        unproven = tuple(seq for seq in trial.seqs if seq not in trial.hides)
        rest = replace(trial, seqs=unproven, hides=()) if unproven else None
        await self.log.add_asides(ref, Append([note]), replace(ref.turn, trial=rest))
        logger.warning(
            "messages that a provider refuses are hidden",
            extra={"event": "refused_messages_hidden", "context_id": ref.id, "seqs": trial.hides},
        )
        return trial.hides

    def _budgets(self, ref: ContextRef) -> Budgets:
        return Budgets(self.log, self.settings, self.now_ms, ref)

    async def _suspects(self, ref: ContextRef, refusal: Reading) -> Suspects | None:
        """Returns None if no single message can be the cause."""
        if refusal.reason in (None, "tokens"):
            return None
        history, first_seq = StoredAnswers(self.log.histories, ref), ref.turn.first.seq
        # A failed answer has its marks, but no place in the window.
        newest = ref.meta.visible().before(first_seq, NEWEST_MAX)
        with ref.unchanged():
            held = held_ranges(ref.context.window_extents())
            messages = await history.within(merged([*held, *newest]))
        earlier = [each for each in messages if each.seq < first_seq]
        own = [each for each in messages if each.seq >= first_seq]
        used_tokens = self._budgets(ref).used_tokens
        return Suspects.among(refusal, earlier, own, used_tokens, all_pins(ref.context))
