"""Changes a turn's window after its model's provider has refused it, so that the chat goes on.

- A window that is too large lowers the context's budget for that model, for an hour.
- Otherwise the turn may try a window without the earlier messages that are suspect. Those that are
  proven are hidden once the model has answered without them.

Hold the context's lock, and decide again after `Stale`.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.service.answers.content.messages import has_content
from context_node.service.answers.entries import requests
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.refusals import remedies
from context_node.service.answers.refusals.suspects import Suspects
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.intents import Output
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.contexts.settings import ContextSettings
from context_node.state.api.requests import Append
from context_node.state.api.turns import TurnResult
from context_node.state.apply.switches import all_pins
from context_node.state.shard.commands import LearnedLimit
from context_node.state.shard.context import ACTIVE, extra_tokens
from context_node.state.shard.turns import Trial
from context_windows.preparation.new_messages import NewMessage
from context_windows.refusals import Reading, Reason
from context_windows.window.extents import held_ranges
from context_windows.window.ranges import merged

logger = logging.getLogger("contextstore.service")

REPEATS_MAX = 2
"""How often a turn's model is asked again."""

NEWEST_MAX = 16
"""How many messages before a question are searched for an answer that was refused."""

LEARNED_MS, LEARNED_MAX = 3_600_000, 4
"""How long a lowered budget lasts, and for how many models a context has one."""


@dataclass(frozen=True, slots=True)
class Refusals:
    log: TurnLog
    settings: ContextSettings
    now_ms: Callable[[], int]

    async def remedy(self, ref: ContextRef, refusal: Reading) -> TurnResult:
        """Prepare another window for the running turn, if that may help."""
        result = TurnResult("running")
        if ref.turn.refusals >= REPEATS_MAX:
            return result
        suspects = await self._suspects(ref, refusal)
        trial = suspects and suspects.next_trial(ref.trial)
        budget = 0 if trial else await self._lower_budget(ref, refusal)
        if not (trial or budget):
            return result
        turn = replace(ref.turn, refusals=ref.turn.refusals + 1, trial=trial or ref.turn.trial)
        await self.log.change(ref, turn)
        return replace(result, asks_again=True, token_budget=budget)

    async def note_output(self, ref: ContextRef, output: Output) -> TurnResult | None:
        """Confirm the turn's trial if its model has spoken. Returns the writer's news."""
        if ref.turn.trial is None or not remedies.has_spoken(output, self.log.draft_so_far(ref)):
            return None
        return TurnResult("running", hidden=await self._confirm_trial(ref))

    async def note_last_output(self, ref: ContextRef, output: Output) -> TurnResult | None:
        """As `note_output`, for a write that ends the turn. After a refusal, only the next question
        can gain from a lower budget."""
        if (refusal := remedies.refusal_in(output)) and refusal.reason is not None:
            return TurnResult("failed", token_budget=await self._lower_budget(ref, refusal))
        return await self.note_output(ref, output)

    async def mark(self, ref: ContextRef, refusal: Reading) -> Reason | None:
        """Return the mark `REFUSED` for an answer that ends with this refusal."""
        suspects = await self._suspects(ref, refusal)
        return None if suspects is None else suspects.reason_against_own(ref.trial)

    async def trial_for_next_turn(
        self, ref: ContextRef, refusal: Reading, said: Sequence[NewMessage]
    ) -> Trial | None:
        """Return the trial that a failed turn has not made, because its writer could not ask again
        without the risk of running a tool twice. `said` are the turn's last messages."""
        if ref.turn.refusals or (suspects := await self._suspects(ref, refusal)) is None:
            return None
        history = StoredAnswers(self.log.histories, ref)
        with ref.unchanged():
            steps = await history.steps(ref.turn.last.seq, ref.turn.last_seq)
        # A model that has spoken has accepted the earlier messages.
        if any(has_content(message.parts) for message in (*steps, *said)):
            return None
        return suspects.next_trial(ref.trial)

    async def lift_old_limits(self, ref: ContextRef) -> None:
        """Let a question try the whole budget again, because a provider's limit may have risen."""
        learned = ref.meta.config.learned if ref.exists and ref.meta.status == ACTIVE else ()
        kept = tuple(each for each in learned if each.until_ms > self.now_ms())
        if kept != learned and ref.state != "running":
            await self.settings.set_learned(ref.replica, ref.id, kept)

    async def _lower_budget(self, ref: ContextRef, refusal: Reading) -> int:
        """Lower the budget if a refusal was about the window's size. Returns the new one, or 0."""
        meta = ref.meta
        if refusal.sizes is None or meta.config.sources is None:
            return 0
        budget = remedies.lower_budget(refusal.sizes, self._used_tokens(ref), extra_tokens(meta))
        if budget is None:
            return 0
        name = meta.config.alias or meta.config.model
        others = [each for each in meta.config.learned if each.model != name]
        learned = *others, LearnedLimit(name, budget, self.now_ms() + LEARNED_MS)
        await self.settings.set_learned(ref.replica, ref.id, learned[-LEARNED_MAX:])
        logger.warning(
            "a provider has refused a window as too large",
            extra={"event": "budget_lowered", "context_id": ref.id, "token_budget": budget},
        )
        return budget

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

    def _used_tokens(self, ref: ContextRef) -> int:
        """Return the size of the turn's last window, with any messages that a trial leaves out."""
        last = self.log.answers.of(ref.replica, ref.id).handed
        if (sent := requests.sent_for(ref, last, ref.turn.draft_seq)) is not None:
            return sent.used_tokens
        return ref.context.window.tokens + extra_tokens(ref.meta)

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
        return Suspects.among(refusal, earlier, own, self._used_tokens(ref), all_pins(ref.context))
