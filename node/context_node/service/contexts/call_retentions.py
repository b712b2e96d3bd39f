"""Decides what the settings of a call may do to a context's retention. This module is pure.

A context's life is for its owner and the app's staff to decide:

- A member's call changes no retention, neither directly nor through the policy that it names.
- No call shortens a retention that a PUT has set.
"""

from math import inf

from msgspec.structs import replace

from context_node.state.shard.commands import PutConfig
from context_node.state.shard.context import ContextMeta
from context_node.state.shard.policies import retaining_policy
from context_node.state.shard.retention import retention_ms
from context_node.state.shard.shard_state import ShardState

_BY_MEMBER = "member "
"""Begins the stored hash of settings that a member's call could not apply in full. The owner's call
with the same settings then does not take them for applied."""


def for_call(
    command: PutConfig, state: ShardState, meta: ContextMeta | None, *, is_member: bool
) -> PutConfig:
    """Return the command for a call's settings, with only the retention that the call may set.
    `meta` is None if the call creates the context."""
    if meta is None:
        return replace(command, retention_floor="" if command.retention else None)
    by_owner = _by_owner(command, state, meta)
    if not is_member:
        return by_owner
    named, kept = (command.policy and command.policy.ref) or "", meta.owners_policy
    own = (meta.overridden or meta.config).policy.ref
    is_same_policy = named == kept or (named == own and not kept)
    if by_owner.retention is None and is_same_policy:
        return by_owner
    return replace(
        command,
        retention=None,
        owners_policy=None if is_same_policy else kept,
        settings_hash=command.settings_hash and _BY_MEMBER + command.settings_hash,
    )


def without_records(command: PutConfig) -> PutConfig:
    """Return a command that a replica of 0.6 can apply."""
    return replace(command, retention_floor=None, owners_policy=None)


def stored_hash(meta: ContextMeta, *, is_member: bool) -> str:
    """Return the hash of the settings that are in force for a caller."""
    return meta.settings_hash.removeprefix(_BY_MEMBER) if is_member else meta.settings_hash


def _by_owner(command: PutConfig, state: ShardState, meta: ContextMeta) -> PutConfig:
    config, wanted = meta.overridden or meta.config, command.retention
    if wanted is None:
        return command
    floor = config.retention if config.retention_floor is None else config.retention_floor
    # An inherited retention that is only as long may become shorter later.
    if floor and _duration_ms(wanted or _inherited(state, meta)) <= _duration_ms(floor):
        wanted = floor
    if wanted == config.retention:
        return replace(command, retention=None)
    return replace(command, retention=wanted, retention_floor=floor)


def _inherited(state: ShardState, meta: ContextMeta) -> str:
    policy = retaining_policy(meta.overridden or meta.config, meta.created_at_ms, state.policies)
    return (policy.retention if policy else "") or state.retention.default


def _duration_ms(retention: str) -> float:
    return retention_ms(retention) or inf
