"""Lowers a context's budget after a refusal, and keeps the lower one only if it helps.

A lower budget begins as a trial (`state/shard/learned_limits.py`). It becomes a limit when the
model speaks, and is taken back when an answer fails with it and no smaller one is worth a try. It
is a setting of the context, so passages fit it, and it can wait for the next question if a writer
cannot ask its model again.

Hold the context's lock.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from context_node.service.answers.entries import requests
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.refusals import remedies
from context_node.service.answers.refusals.remedies import Failures
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.contexts.settings import ContextSettings
from context_node.state.api.marks import REFUSED
from context_node.state.api.sent import Sent, decode_sent
from context_node.state.shard import learned_limits
from context_node.state.shard.commands import LimitKind
from context_node.state.shard.context import ACTIVE, extra_tokens
from context_node.state.shard.learned_limits import KINDS_LEVEL, budgets_by_kind
from context_node.state.window.stored_items import info_decoder
from context_windows.refusals import TooLong

logger = logging.getLogger("contextstore.service")

NEWEST_MAX = 16
"""How many of the newest messages are searched for answers that were refused."""


@dataclass(frozen=True, slots=True)
class Budgets:
    log: TurnLog
    settings: ContextSettings
    now_ms: Callable[[], int]
    ref: ContextRef

    @property
    def has_trial(self) -> bool:
        return "trial" in budgets_by_kind(self.ref.meta.config)

    @property
    def is_on_trial(self) -> bool:
        """Whether the turn's last window was read with a lower budget that has not helped yet."""
        if (budget := budgets_by_kind(self.ref.meta.config).get("trial")) is None:
            return False
        sent = self._sent()
        return sent is None or sent.token_budget <= budget

    @property
    def may_guess(self) -> bool:
        """Nodes of release 0.6 could not take a wrong guess back."""
        return self.ref.replica.level() >= KINDS_LEVEL

    @property
    def used_tokens(self) -> int:
        """The size of the turn's last window, with any messages that a trial leaves out."""
        if (sent := self._sent()) is not None:
            return sent.used_tokens
        return self.ref.context.window.tokens + extra_tokens(self.ref.meta)

    def for_sizes(self, sizes: TooLong, may_ask_again: bool) -> int | None:
        """Return the budget to try after an error that calls the window too large."""
        counts = self.used_tokens, extra_tokens(self.ref.meta)
        if budget := remedies.lower_budget(sizes, *counts):
            return budget
        is_worth_a_call = may_ask_again and self.may_guess and not self.is_on_trial
        return remedies.budget_without_ceiling(sizes, *counts) if is_worth_a_call else None

    def after_earlier_limit(self) -> int | None:
        """Return the budget to try at once, because a lower one has helped with this model before.
        That one may have expired, or may have helped only while the window was not full."""
        learned = budgets_by_kind(self.ref.meta.config)
        if (budget := learned.get("limit") or learned.get("lifted")) is None:
            return None
        is_above = "limit" not in learned and budget < self.used_tokens
        return budget if is_above else self.much_lower(Failures(0))

    def much_lower(self, failures: Failures) -> int | None:
        return remedies.much_lower_budget(failures, self.used_tokens, extra_tokens(self.ref.meta))

    async def failures(self) -> Failures:
        """Count on all branches, because a retry or an edit leaves a failed answer behind."""
        ref, count = self.ref, 0
        last_seq = ref.meta.last_seq
        seqs = [(max(1, last_seq - NEWEST_MAX + 1), last_seq)]
        for message in reversed(await StoredAnswers(self.log.histories, ref).within(seqs)):
            if REFUSED in message.metadata:
                count += message.metadata[REFUSED] in ("unknown", "file")
            elif message.role == "assistant" and message.has_content:
                return Failures(count, await self._accepted_tokens(message.seq))
        return Failures(count)

    async def try_out(self, budget: int) -> int:
        """Lower the budget. Returns it, or 0 for a context of release 0.2, which cannot learn."""
        if self.ref.meta.config.sources is None:
            return 0
        await self._learn("trial" if self.may_guess else "limit", budget)
        logger.warning(
            "a provider has refused a window, so a smaller one is tried",
            extra={"event": "budget_lowered", "context_id": self.ref.id, "token_budget": budget},
        )
        return budget

    async def keep(self) -> None:
        """Note that the model has answered with the budget on trial."""
        await self._learn("limit", budgets_by_kind(self.ref.meta.config)["trial"])

    async def take_back(self) -> None:
        """End the trial of a budget, and bring back the messages that it has evicted."""
        learned = learned_limits.without_limits(self.ref.meta.config, ["trial"])
        await self.settings.set_learned(self.ref.replica, self.ref.id, learned)

    async def lift_old_limits(self) -> None:
        """Let a question try the whole budget again, because a provider's limit may have risen."""
        ref = self.ref
        if not (ref.exists and ref.meta.status == ACTIVE and (learned := ref.meta.config.learned)):
            return
        kept = learned_limits.unexpired(learned, self.now_ms(), remembers=self.may_guess)
        if kept != learned and ref.state != "running":
            await self.settings.set_learned(ref.replica, ref.id, kept)

    async def _learn(self, kind: LimitKind, budget: int) -> None:
        learned = learned_limits.with_limit(self.ref.meta.config, kind, budget, self.now_ms())
        await self.settings.set_learned(self.ref.replica, self.ref.id, learned)

    def _sent(self) -> Sent | None:
        last = self.log.answers.of(self.ref.replica, self.ref.id).handed
        return requests.sent_for(self.ref, last, self.ref.turn.draft_seq)

    async def _accepted_tokens(self, seq: int) -> int:
        ref, config = self.ref, self.ref.meta.config
        (row,) = await self.log.histories.stored_messages(ref.replica, ref.context, [(seq, seq)])
        if not (record := info_decoder.decode(row.info).sent):
            return 0
        sent = decode_sent(record)
        return sent.used_tokens if (sent.model, sent.alias) == (config.model, config.alias) else 0
