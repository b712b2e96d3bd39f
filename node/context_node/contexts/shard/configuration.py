"""Resolves the configuration of a new context, and applies PUT and PATCH to an existing one.

Each value comes from the request, from the context's policy, or from the cluster's defaults, in
this order. Functions return new values or raise; they change nothing.
"""

from typing import Any

import msgspec

from context_node.contexts.api.errors import PolicyDeleted, PolicyNotFound, TooLarge, Unprocessable
from context_node.contexts.api.patched_metadata import merged
from context_node.contexts.compaction.plan import derived_trigger
from context_node.contexts.shard.commands import PolicyRecord, PolicySpec, PutConfig, Rules
from context_node.contexts.shard.context import Config
from context_node.contexts.shard.policies import Policy, default_policy, strategy_for
from context_node.messages.parts import encode_json


def first_config(command: PutConfig, policies: dict[str, Policy]) -> Config:
    """The configuration of a new context. Raises `PolicyNotFound`, `PolicyDeleted`,
    `Unprocessable`."""
    defaults = command.defaults
    spec = command.policy
    if spec is None:
        spec = _default_spec(defaults.policy_ref, policies)
    policy = _named(spec, policies)
    record = policy.record if policy is not None else None
    trigger, target = _ratios(command, record, derived_trigger(strategy_for(spec, policies)))
    budget = _first(command.token_budget, record and record.token_budget)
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
    )
    return _checked(config, policies)


def _ratios(
    command: PutConfig, record: PolicyRecord | None, derived: float
) -> tuple[float | None, float | None]:
    """Trigger and target ratio, each from the request, the policy or the cluster, in this order. A
    source that sets the trigger hides the targets of later sources. A target of the policy or the
    cluster that is not below the trigger (`derived` if there is none) is dropped; only the
    request's own is refused."""
    trigger, target = command.trigger_ratio, command.target_ratio
    if trigger is not None:
        return trigger, target
    defaults = command.defaults
    policy_trigger = record.trigger_ratio if record is not None else None
    policy_target = record.target_ratio if record is not None else None
    trigger = defaults.trigger_ratio if policy_trigger is None else policy_trigger
    if target is not None:
        return trigger, target
    target = (
        defaults.target_ratio if policy_target is None and policy_trigger is None else policy_target
    )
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
        raise PolicyNotFound(f"There is no policy {spec.ref!r}; create it first.", name=spec.ref)
    if policy.record.deleted:
        raise PolicyDeleted(
            f"Policy {spec.ref!r} is deleted and takes no new contexts.", name=spec.ref
        )
    return policy


def _first(*values: Any) -> Any:
    return next((value for value in values if value is not None), None)


def changed_config(old: Config, command: PutConfig, policies: dict[str, Policy]) -> Config:
    """The configuration after a PUT. Values that the command omits stay, except those that a new
    model brings."""
    if command.policy is not None and command.policy != old.policy:
        _named(command.policy, policies)
    target = old.target_ratio if command.target_ratio is None else command.target_ratio
    defaults = command.defaults
    # An alias that comes again without its family keeps it.
    sets_model = command.sets_model and (defaults.alias != "" or defaults.model != old.alias)
    follows_budget = sets_model and not old.has_own_budget
    follows_tokenizer = sets_model and not old.has_own_tokenizer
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
    )
    return _checked(config, policies)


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


def changed_metadata(old: bytes, command: PutConfig) -> bytes:
    """The metadata after a PUT. Raises `TooLarge`."""
    metadata = old if command.metadata is None else command.metadata
    if command.default_metadata is None:
        return metadata
    present, defaults = msgspec.json.decode(metadata), msgspec.json.decode(command.default_metadata)
    missing = {name: value for name, value in defaults.items() if name not in present}
    return checked_metadata(encode_json(present | missing), command.rules) if missing else metadata


def checked_metadata(metadata: bytes, rules: Rules) -> bytes:
    """The metadata that results from a change. Raises `TooLarge`."""
    if len(metadata) > rules.metadata_bytes_max:
        raise TooLarge(
            f"metadata would be {len(metadata)} bytes; at most {rules.metadata_bytes_max} are"
            " allowed.",
            field="metadata",
            bytes=len(metadata),
        )
    return metadata


def merge_patch(target: bytes, patch: bytes) -> bytes:
    """RFC 7396 merge of two JSON objects, as compact JSON."""
    return encode_json(merged(msgspec.json.decode(target), msgspec.json.decode(patch)))
