"""Named policies: their records, and the strategy that a context follows.

The system group numbers the generations; a shard only accepts newer ones. Each policy in the log
can be parsed by the revision that wrote it. A policy that this revision cannot parse acts as the
default strategy.
"""

from dataclasses import dataclass, field
from functools import lru_cache

import msgspec

from context_node.contexts.api.errors import InvalidPolicy, PolicyNotFound
from context_node.contexts.api.recall import RecallSettings
from context_node.contexts.compaction.plan import Strategy
from context_node.contexts.compaction.strategies import DEFAULT_STRATEGY, parse_strategy
from context_node.contexts.shard.commands import PolicyRecord, PolicySpec
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble, Sizes, not_counted


@dataclass(slots=True, eq=False)
class Policy:
    """A policy in a shard, with the number of contexts that refer to it."""

    record: PolicyRecord
    strategy: Strategy
    users: int = 0
    sizes: dict[str, Sizes] = field(default_factory=dict)
    """Of its preamble, for each tokenizer that one of these contexts has or had."""


class StoredPolicy(msgspec.Struct, frozen=True, array_like=True):
    """A policy as the database stores it."""

    record: PolicyRecord
    users: int
    sizes: dict[str, Sizes]


policy_encoder = msgspec.msgpack.Encoder()
policy_decoder = msgspec.msgpack.Decoder(StoredPolicy)


def parse_policy(
    record: PolicyRecord, users: int = 0, sizes: dict[str, Sizes] | None = None
) -> Policy:
    """The policy of a record. `users`: the number of contexts that refer to it."""
    return Policy(record, strategy_or_default(record.strategy, record.config), users, sizes or {})


@lru_cache(maxsize=256)  # each append asks
def strategy_or_default(name: str, config: bytes) -> Strategy:
    """The strategy of a policy, or the default strategy if this revision cannot parse it."""
    try:
        return parse_strategy(name, msgspec.json.decode(config))
    except (InvalidPolicy, msgspec.DecodeError):
        return DEFAULT_STRATEGY


def strategy_for(spec: PolicySpec, policies: dict[str, Policy]) -> Strategy:
    """The strategy of a context: its own, that of its named policy, or the default."""
    if spec.ref is not None:
        return policies[spec.ref].strategy if spec.ref in policies else DEFAULT_STRATEGY
    if spec.strategy is None:
        return DEFAULT_STRATEGY
    return strategy_or_default(spec.strategy, spec.config)


def recall_for(spec: PolicySpec, policies: dict[str, Policy]) -> RecallSettings | None:
    """How a context recalls: as it says itself, or as its named policy does."""
    if spec.ref is None:
        return spec.recall
    return policies[spec.ref].record.recall if spec.ref in policies else None


def policy_preamble(ref: str | None, tokenizer: str, policies: dict[str, Policy]) -> Preamble:
    """The preamble of a named policy, with its sizes for this tokenizer. Raises `Unavailable` if no
    context of the shard has used the two together, and the proposer has not counted it."""
    policy = None if ref is None else policies.get(ref)
    if policy is None or not policy.record.preamble:
        return NO_PREAMBLE
    if tokenizer not in policy.sizes:
        raise not_counted()
    return msgspec.structs.replace(policy.record.preamble, sizes=policy.sizes[tokenizer])


def default_policy(policies: dict[str, Policy]) -> Policy | None:
    """The policy marked `default`; the older one if there are two."""
    marked = [
        policy
        for policy in policies.values()
        if policy.record.default and not policy.record.deleted
    ]
    return min(
        marked, key=lambda policy: (policy.record.created_at_ms, policy.record.name), default=None
    )


def copy_policy(policies: dict[str, Policy], record: PolicyRecord, sizes: dict[str, Sizes]) -> bool:
    """In a shard: store the policy if its generation is newer, or add sizes to the present one.
    Returns whether anything changed. Raises `Unavailable` if `sizes` lacks a tokenizer in use."""
    present = policies.get(record.name)
    if present is None:
        policies[record.name] = parse_policy(record, 0, dict(sizes))
        return True
    if present.record.generation >= record.generation:
        if present.record.generation > record.generation or sizes.keys() <= present.sizes.keys():
            return False
        present.sizes = sizes | present.sizes
        return True
    if record.preamble and not present.sizes.keys() <= sizes.keys():
        raise not_counted()
    # Deleted policies without users are kept too. Their generation keeps older copies out.
    sizes = dict.fromkeys(present.sizes, Sizes()) | sizes
    policies[record.name] = parse_policy(record, present.users, sizes)
    return True


def numbered_policy(present: Policy | None, record: PolicyRecord, clock_ms: int) -> Policy:
    """In the system group: the policy with its next generation, or `present` if nothing changes."""
    old = present.record if present is not None else None
    created = old.created_at_ms if old is not None and not old.deleted else clock_ms
    generation = old.generation if old is not None else 0
    updated = old.updated_at_ms if old is not None else 0
    new = msgspec.structs.replace(
        record, generation=generation, created_at_ms=created, updated_at_ms=updated
    )
    if present is not None and new == old:
        return present
    return parse_policy(
        msgspec.structs.replace(new, generation=generation + 1, updated_at_ms=clock_ms)
    )


def deleted_policy(present: Policy | None, name: str, clock_ms: int) -> Policy:
    """In the system group: the policy, closed to new references. Raises `PolicyNotFound`."""
    if present is None or present.record.deleted:
        raise PolicyNotFound(f"There is no policy {name!r}.", name=name)
    old = present.record
    return parse_policy(
        msgspec.structs.replace(
            old, deleted=True, generation=old.generation + 1, updated_at_ms=clock_ms
        )
    )
