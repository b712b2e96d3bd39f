"""What a context has learned about the sizes that its models' providers take. This module is pure.

A context has at most one `LearnedLimit` of each kind for a model:

- `trial` lowers the budget after a refusal, until the model has answered or has been refused again.
- `limit` is a trial that has helped. It lowers the budget for an hour.
- `lifted` is a limit after that hour. It changes no budget, but it is the first thing to try if the
  provider refuses again in unknown words.
- `served` replaces the budget that the model's name suggests. Any chosen budget comes before it.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from context_node.state.shard.commands import LearnedLimit, LimitKind
from context_node.state.shard.context import Config

KINDS_LEVEL = 7
"""The feature level from which there are other kinds than `limit`."""

LEARNED_MS, LEARNED_MAX = 3_600_000, 8
"""How long a lowered budget lasts, and how many entries a context keeps."""

Learned = tuple[LearnedLimit, ...]


def budgets_by_kind(config: Config) -> dict[LimitKind, int]:
    """Return what is known about the context's present model."""
    own = [limit for limit in config.learned if limit.model == _name(config)]
    return {limit.kind: limit.token_budget for limit in own}


def has_trial(config: Config, now_ms: int) -> bool:
    """Whether a lower budget may yet be taken back."""
    return any(limit.kind == "trial" and limit.until_ms > now_ms for limit in config.learned)


def with_limit(config: Config, kind: LimitKind, budget: int, now_ms: int) -> Learned:
    """Return the context's entries with a new one for its present model."""
    replaced: list[LimitKind] = ["limit", "trial", "lifted"] if kind == "limit" else [kind]
    new = LearnedLimit(_name(config), budget, now_ms + LEARNED_MS, kind)
    return (*without_limits(config, replaced), new)[-LEARNED_MAX:]


def without_limits(config: Config, kinds: Iterable[LimitKind]) -> Learned:
    """Return the context's entries without those of these kinds for its present model."""
    dropped = {(_name(config), kind) for kind in kinds}
    return tuple(limit for limit in config.learned if (limit.model, limit.kind) not in dropped)


def unexpired(learned: Learned, now_ms: int, remembers: bool) -> Learned:
    """Return the entries that last until now. If the context `remembers`, its other limits stay as
    `lifted`."""
    kept = []
    for limit in learned:
        if limit.until_ms > now_ms or limit.kind in ("lifted", "served"):
            kept.append(limit)
        elif limit.kind == "limit" and remembers:
            kept.append(replace(limit, kind="lifted"))
    return tuple(kept)


def _name(config: Config) -> str:
    return config.alias or config.model
