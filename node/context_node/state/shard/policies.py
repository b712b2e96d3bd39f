"""Named policies, and the settings that a context gets from them.

A value set on the context takes precedence over its policy's, which takes precedence over the
cluster's default. Changing a policy does not update its contexts at once. Each picks up the new
values when it is next used.

Policies are stored cluster-wide, and shards keep copies. Each change increments a policy's version
number, its *generation*, so that a shard never replaces its copy with an older one.
"""

from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from typing import Any
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from context_node.state.api.errors import (
    InvalidPolicy,
    PolicyDeleted,
    PolicyNotFound,
    Unprocessable,
)
from context_node.state.api.requests import FOLLOW_POLICY
from context_node.state.api.searches import Recall
from context_node.state.records import record_encoder
from context_node.state.shard.commands import (
    DeletePolicyCommand,
    PolicyRecord,
    PolicySpec,
    PutConfig,
)
from context_node.state.shard.context import Config, ContextMeta, Sources
from context_node.state.shard.learned_limits import budgets_by_kind
from context_node.state.shard.preamble_changes import not_counted
from context_windows.compaction.compactors import COMPACTORS
from context_windows.compaction.plan import Strategy, derived_trigger
from context_windows.compaction.strategies import (
    DEFAULT_STRATEGY,
    STRATEGY_NAMES,
    parse_strategy,
)
from context_windows.window.preambles import NO_PREAMBLE, Preamble, Sizes


@dataclass(slots=True, eq=False)
class Policy:
    """A shard's in-memory copy of a named policy. `users` is the number of the shard's contexts
    that use it."""

    record: PolicyRecord
    strategy: Strategy
    users: int = 0
    sizes: dict[str, Sizes] = field(default_factory=dict)
    """The token counts of the policy's instructions and tools, for each tokenizer that its contexts
    have used."""


class StoredPolicy(msgspec.Struct, frozen=True, array_like=True):
    """A policy as the database stores it."""

    record: PolicyRecord
    users: int
    sizes: dict[str, Sizes]


encode_policy = record_encoder(StoredPolicy)
policy_decoder = msgspec.msgpack.Decoder(StoredPolicy)

_records = WeakValueDictionary[bytes, PolicyRecord]()
"""A cache of policies, keyed by a hash of their content, so that all shards on a node share one
object per policy."""


def parse_policy(
    record: PolicyRecord, users: int = 0, sizes: dict[str, Sizes] | None = None
) -> Policy:
    """Build a policy from its stored record. `users` is the number of contexts that use it. `sizes`
    holds the token counts of its instructions and tools, by tokenizer."""
    record = _records.setdefault(sha256(msgspec.msgpack.encode(record)).digest(), record)
    return Policy(record, strategy_or_default(record.strategy, record.config), users, sizes or {})


@lru_cache(maxsize=256)  # each append asks
def strategy_or_default(name: str, config: bytes) -> Strategy:
    """Parse a policy's compaction strategy from its name and JSON config. Return the default
    strategy if this release cannot parse them."""
    try:
        return parse_strategy(name, msgspec.json.decode(config))
    except InvalidPolicy, msgspec.DecodeError:
        return DEFAULT_STRATEGY


def strategy_for(spec: PolicySpec, policies: dict[str, Policy]) -> Strategy:
    """Return the compaction strategy for a context's policy setting, `spec`.

    `spec` can give a strategy directly, or name one of `policies`. If it does neither, the default
    strategy is returned.
    """
    if spec.ref is not None:
        return policies[spec.ref].strategy if spec.ref in policies else DEFAULT_STRATEGY
    if spec.strategy is None:
        return DEFAULT_STRATEGY
    return strategy_or_default(spec.strategy, spec.config)


def recall_for(spec: PolicySpec, policies: dict[str, Policy]) -> Recall | None:
    """Return a context's settings for quoting relevant older messages in its window, or None if its
    policy has none."""
    if spec.ref is None:
        return spec.recall
    return policies[spec.ref].record.recall if spec.ref in policies else None


def policy_preamble(ref: str | None, tokenizer: str, policies: dict[str, Policy]) -> Preamble:
    """Return the system instructions and tool definitions of the policy named `ref`, with their
    token counts. Raises `Unavailable` if they have not been counted with `tokenizer` yet."""
    policy = None if ref is None else policies.get(ref)
    if policy is None or not policy.record.preamble:
        return NO_PREAMBLE
    if tokenizer not in policy.sizes:
        raise not_counted()
    return replace(policy.record.preamble, sizes=policy.sizes[tokenizer])


def default_policy(policies: dict[str, Policy]) -> Policy | None:
    """Return the policy that is marked as the default, or None. If several are marked, the oldest
    wins."""
    marked = [
        policy
        for policy in policies.values()
        if policy.record.default and not policy.record.deleted
    ]
    return min(
        marked, key=lambda policy: (policy.record.created_at_ms, policy.record.name), default=None
    )


def copy_policy(policies: dict[str, Policy], record: PolicyRecord, sizes: dict[str, Sizes]) -> bool:
    """Store the policy `record` in a shard's `policies`, unless a newer version is there. Return
    whether anything changed.

    `sizes` has the token counts of the policy's instructions and tools, by tokenizer. Raises
    `Unavailable` if the counts for a tokenizer in use are missing.
    """
    present = policies.get(record.name)
    if present is None:
        policies[record.name] = parse_policy(record, 0, dict(sizes))
        return True
    # A copy of the same generation can only add counts for further tokenizers.
    if present.record.generation >= record.generation:
        if present.record.generation > record.generation or sizes.keys() <= present.sizes.keys():
            return False
        present.sizes = sizes | present.sizes
        return True
    # Replicas cannot count tokens, so a new generation must bring every count that is needed.
    if record.preamble and not present.sizes.keys() <= sizes.keys():
        raise not_counted()
    # Deleted policies without users are kept too. Their generation keeps older copies out.
    sizes = dict.fromkeys(present.sizes, Sizes()) | sizes
    policies[record.name] = parse_policy(record, present.users, sizes)
    return True


def numbered_policy(present: Policy | None, record: PolicyRecord, clock_ms: int) -> Policy:
    """Return the new or edited policy `record` with its next version number and timestamps.

    `present` is the currently stored policy, if any. If nothing has changed, the result is
    `present`.
    """
    old = present.record if present is not None else None
    created = old.created_at_ms if old is not None and not old.deleted else clock_ms
    generation = old.generation if old is not None else 0
    updated = old.updated_at_ms if old is not None else 0
    new = replace(record, generation=generation, created_at_ms=created, updated_at_ms=updated)
    if present is not None and new == old:
        return present
    return parse_policy(replace(new, generation=generation + 1, updated_at_ms=clock_ms))


def deleted_policy(present: Policy | None, command: DeletePolicyCommand, clock_ms: int) -> Policy:
    """Return a copy of the policy `present` that is marked as deleted, so that no more contexts can
    start using it. Raises `PolicyNotFound` if it is None or already deleted."""
    if present is None or present.record.deleted:
        raise PolicyNotFound(f"There is no policy {command.name!r}.", name=command.name)
    old = replace(present.record, deleted=True, is_withdrawn=command.withdraws)
    return parse_policy(replace(old, generation=old.generation + 1, updated_at_ms=clock_ms))


def first_config(command: PutConfig, policies: dict[str, Policy]) -> Config:
    """Build a new context's settings from the request, its policy and the defaults.

    Raises `PolicyNotFound` or `PolicyDeleted` if the requested policy cannot be used, and
    `Unprocessable` if the settings are invalid.
    """
    defaults = command.defaults
    spec = command.policy
    if spec is None:
        spec = _default_spec(defaults.policy_ref, policies)
    policy = _named(spec, policies)
    record = policy.record if policy is not None else None
    names_policy = command.policy is not None or (spec.ref or "") == defaults.policy_ref
    sources = _first_sources(command, names_policy=names_policy)
    trigger, target = _ratios(sources, record, derived_trigger(strategy_for(spec, policies)))
    budget = _first(sources.token_budget, record and record.token_budget)
    tokenizer = _first(command.tokenizer, record and record.tokenizer)
    config = Config(
        token_budget=_first(budget, defaults.token_budget),
        trigger_ratio=trigger,
        target_ratio=target,
        policy=spec,
        tokenizer=_first(tokenizer, defaults.tokenizer),
        model=defaults.model,
        has_own_budget=budget is not None,
        has_own_tokenizer=tokenizer is not None,
        alias=defaults.alias,
        opening_tokens=defaults.opening_tokens,
        retention=command.retention or "",
        sources=sources,
        retention_floor=command.retention_floor,
    )
    return with_policy(_checked(config, policies), policies)


def _first_sources(command: PutConfig, *, names_policy: bool) -> Sources:
    return Sources(
        token_budget=None if command.token_budget == FOLLOW_POLICY else command.token_budget,
        trigger_ratio=command.trigger_ratio,
        target_ratio=command.target_ratio,
        names_policy=names_policy,
        default_budget=command.defaults.token_budget,
        default_trigger=command.defaults.trigger_ratio,
        default_target=command.defaults.target_ratio,
        token_limit=command.defaults.token_limit,
    )


def with_policy(config: Config, policies: dict[str, Policy]) -> Config:
    """Return a context's settings, updated with its policy's current token budget and compaction
    thresholds. Values that were set on the context itself take precedence."""
    if (sources := config.sources) is None:
        return config
    policy = policies.get(config.policy.ref or "")
    record, budget = policy.record if policy else None, sources.token_budget
    if budget is None and record is not None and record.token_budget is not None:
        # One policy serves many models, so its budget may exceed what this model accepts.
        budget = min(record.token_budget, sources.token_limit or record.token_budget)
    learned = budgets_by_kind(config)
    default_budget = learned.get("served", sources.default_budget)
    if limit := learned.get("trial") or learned.get("limit"):
        budget = min(limit, budget or default_budget)
    derived = derived_trigger(strategy_for(config.policy, policies))
    trigger, target = _ratios(sources, record, derived)
    if target is not None and target >= (trigger or derived):
        target = None  # The policy has lowered its trigger below the context's own target.
    return replace(
        config,
        token_budget=budget or default_budget,
        has_own_budget=budget is not None,
        trigger_ratio=trigger,
        target_ratio=target,
    )


def followed_spec(config: Config, policies: dict[str, Policy]) -> PolicySpec:
    """Return the policy that a context should use now: the one that a client chose for it, or
    otherwise the current default policy."""
    if not config.follows_default:
        return config.policy
    default, old = _default_spec(None, policies), policies.get(config.policy.ref or "")
    is_kept = old is not None and old.record.deleted and not old.record.is_withdrawn
    return config.policy if default.ref is None and is_kept else default


def followed_config(config: Config, policies: dict[str, Policy]) -> Config:
    """Return a context's settings, updated with its policy's current token budget and compaction
    thresholds. A context that has not chosen a policy follows the cluster's default one."""
    return with_policy(replace(config, policy=followed_spec(config, policies)), policies)


def retaining_policy(
    config: Config, created_at_ms: int, policies: dict[str, Policy]
) -> PolicyRecord | None:
    """Return the policy that decides how long a context is kept, or None.

    A policy still applies here after it has been deleted. Otherwise, deleting it could make its
    contexts expire early.
    """
    if policy := policies.get(followed_spec(config, policies).ref or ""):
        return policy.record
    # A chat does not have the name of a default policy that was deleted.
    records = [each.record for each in policies.values()] if config.follows_default else []
    deleted = [each for each in records if each.default and each.updated_at_ms > created_at_ms]
    return max(deleted, key=lambda each: (each.updated_at_ms, each.name), default=None)


def retention_changed_ms(config: Config, policies: dict[str, Policy]) -> int:
    """Return when a policy last changed how long a context is kept, in Unix milliseconds, or 0 if
    never.

    Deletion is delayed after such a change, so that a mistake can be undone.
    """
    if not config.follows_default:
        named = policies.get(config.policy.ref or "")
        return named.record.retention_since_ms if named else 0
    changes = [0]
    for record in (each.record for each in policies.values()):
        changes.append(record.default_until_ms)
        if record.default:
            changes.append(record.updated_at_ms if record.deleted else record.retention_since_ms)
    return max(changes)


def _ratios(
    sources: Sources, record: PolicyRecord | None, derived: float
) -> tuple[float | None, float | None]:
    """Return a context's compaction thresholds, `(trigger, target)`. For example, `(0.9, 0.5)`
    shrinks a window to 50% of its budget once it passes 90%. None means unset.

    The context's settings override its policy (`record`), which overrides the cluster's defaults.
    `derived` is the trigger to assume if none of them sets one.
    """
    trigger, target = sources.trigger_ratio, sources.target_ratio
    # The target is never inherited from a source with lower precedence than the trigger's.
    if trigger is not None:
        return trigger, target
    policy_trigger = record.trigger_ratio if record is not None else None
    policy_target = record.target_ratio if record is not None else None
    trigger = sources.default_trigger if policy_trigger is None else policy_trigger
    if target is not None:
        return trigger, target
    target = (
        sources.default_target
        if policy_target is None and policy_trigger is None
        else policy_target
    )
    # An inherited target is ignored unless it is below the trigger.
    limit = derived if trigger is None else trigger
    return trigger, target if target is not None and target < limit else None


def _default_spec(ref: str | None, policies: dict[str, Policy]) -> PolicySpec:
    if ref is not None and ref in policies and not policies[ref].record.deleted:
        return PolicySpec(ref=ref)
    marked = default_policy(policies)
    return PolicySpec(ref=marked.record.name) if marked is not None else PolicySpec()


def _named(spec: PolicySpec, policies: dict[str, Policy]) -> Policy | None:
    if spec.ref is None:
        return None
    policy = policies.get(spec.ref)
    if policy is None:
        raise PolicyNotFound(f"There is no policy {spec.ref!r}; {_advice(spec.ref)}", name=spec.ref)
    if policy.record.deleted:
        raise PolicyDeleted(
            f"Policy {spec.ref!r} is deleted and takes no new contexts.", name=spec.ref
        )
    return policy


def _first(*values: Any) -> Any:
    return next((value for value in values if value is not None), None)


def changed_configs(
    meta: ContextMeta, command: PutConfig, policies: dict[str, Policy]
) -> tuple[Config, Config | None]:
    """Compute a context's settings after `command`.

    Normally returns `(settings, None)`. While a temporary override is in effect, returns `(settings
    with the override, settings without it)`.

    Raises `PolicyNotFound`, `PolicyDeleted` or `Unprocessable` for invalid settings.
    """
    own = meta.overridden or meta.config
    # Only a new reference is checked, because a context may keep a deleted policy.
    if command.policy is not None and command.policy not in (own.policy, meta.config.policy):
        _named(command.policy, policies)
    if command.is_override:
        config = _changed_config(own, command, policies)
        own = replace(own, retention=config.retention, retention_floor=config.retention_floor)
    elif command.sets_window:
        config = own = _changed_config(own, command, policies)
    else:
        config, own = (_changed_config(each, command, policies) for each in (meta.config, own))
    return config, None if own == config else own


def _changed_config(old: Config, command: PutConfig, policies: dict[str, Policy]) -> Config:
    """Return a context's settings with the changes in `command` applied.

    A new model also brings its default budget and tokenizer, unless the client or a policy has set
    these.
    """
    target = old.target_ratio if command.target_ratio is None else command.target_ratio
    defaults = command.defaults
    # Repeating the model's alias without `model_family` keeps the known model.
    sets_model = command.sets_model and (defaults.alias != "" or defaults.model != old.alias)
    follows_budget = sets_model and not old.has_own_budget
    follows_tokenizer = sets_model and not old.has_own_tokenizer
    floor = old.retention_floor if command.retention is None else command.retention_floor
    config = Config(
        token_budget=_first(
            command.token_budget, defaults.token_budget if follows_budget else old.token_budget
        ),
        trigger_ratio=old.trigger_ratio if command.trigger_ratio is None else command.trigger_ratio,
        target_ratio=target,
        policy=old.policy if command.policy is None else command.policy,
        tokenizer=_first(
            command.tokenizer, defaults.tokenizer if follows_tokenizer else old.tokenizer
        ),
        model=defaults.model if sets_model else old.model,
        has_own_budget=old.has_own_budget or command.token_budget is not None,
        has_own_tokenizer=old.has_own_tokenizer or command.tokenizer is not None,
        alias=defaults.alias if sets_model else old.alias,
        opening_tokens=defaults.opening_tokens if sets_model else old.opening_tokens,
        retention=old.retention if command.retention is None else command.retention,
        sources=_changed_sources(old, command, sets_model=sets_model),
        retention_floor=floor,
        owners_policy=command.owners_policy if command.is_override else old.owners_policy,
    )
    if config.sources is None:
        return _checked(config, policies)
    config = followed_config(config, policies)
    if config.sources and (command.trigger_ratio or command.target_ratio):
        _checked(replace(config, target_ratio=config.sources.target_ratio), policies)
    return config


def _changed_sources(old: Config, command: PutConfig, *, sets_model: bool) -> Sources | None:
    sources, defaults = old.sources, command.defaults
    names_policy = sources.names_policy if sources else old.policy != PolicySpec()
    names_policy |= command.policy is not None
    if command.token_budget == FOLLOW_POLICY:
        return _first_sources(command, names_policy=names_policy)
    if sources is None:
        return None
    has_new_budget = command.token_budget is not None and not command.is_override
    return replace(
        sources,
        token_budget=_first(command.token_budget, sources.token_budget),
        trigger_ratio=_first(command.trigger_ratio, sources.trigger_ratio),
        target_ratio=_first(command.target_ratio, sources.target_ratio),
        names_policy=names_policy,
        default_budget=defaults.token_budget if sets_model else sources.default_budget,
        token_limit=defaults.token_limit if sets_model else sources.token_limit,
        learned=() if has_new_budget else _first(command.learned, sources.learned),
    )


def _checked(config: Config, policies: dict[str, Policy]) -> Config:
    trigger, target = config.trigger_ratio, config.target_ratio
    if trigger is None:
        trigger = derived_trigger(strategy_for(config.policy, policies))
    if not 0 < trigger <= 1 or (target is not None and not 0 < target < trigger):
        raise Unprocessable(
            f"target_ratio ({target}) must be above 0 and below trigger_ratio ({trigger}), and that"
            " at most 1.",
            field="target_ratio",
        )
    return config


def _advice(name: str) -> str:
    """Return the hint for a "no such policy" error. If `name` is really the name of a compaction
    strategy, the hint shows how to use that strategy."""
    if name in COMPACTORS:
        return (
            f'the strategy of that name needs a stored policy: send {{"strategy": "{name}",'
            ' "config": {...}} to PUT /v1/policies/NAME, and then use that name.'
        )
    if name in STRATEGY_NAMES:
        config = ', "config": {"kinds": ["reasoning"]}' if name == "skip_parts" else ""
        return f'for the strategy of that name, give the policy {{"strategy": "{name}"{config}}}.'
    return "create it first."
