"""Routes each operation to the node that must run it.

For example, this method can be called on any node, and runs on the leader of the context's shard:

    class Writes(Operations):
        @write(On.SHARD_LEADER)
        async def report_usage(self, context_id: str, request: Usage) -> ContextView: ...

When you write such a method:

- Give its arguments and result types that msgspec can decode from MessagePack.
- Do not use keyword-only parameters.
- Never change its name or parameters after a release, because old and new nodes call each other
  during an upgrade.

The receiving node never forwards a call again, and applies its usual overload limits to it. A write
whose response is lost is not resent, because it may already have taken effect (rule P13 in
docs/internals/architecture.md).
"""

import inspect
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial, wraps
from typing import Any, Concatenate, cast, get_type_hints

from context_node.admission.scheduler import Admission, Caller, next_caller
from context_node.cluster.nodes.endpoint import Endpoint
from context_node.cluster.nodes.members import Members
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.rpc import RemoteCall
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.cluster.replication.shards import SYSTEM_SHARD, NotShardLeader
from context_node.control.placement.shard_ids import shard_for
from context_node.service.write_locks import WriteLocks
from context_node.state.api.errors import Unavailable
from context_node.state.shard.commands import Rules


class On(Enum):
    """Says which node of the cluster must run a method decorated with `@read` or `@write`."""

    SHARD_LEADER = auto()
    """A method decorated with this option, as in `@write(On.SHARD_LEADER)`, runs on a shard's
    leader. Its first argument, a context id or shard number, selects the shard."""
    SHARD_REPLICA = auto()
    """A method decorated with `@read(On.SHARD_REPLICA)` runs locally if this node has a working
    replica of the shard, and otherwise on the shard's leader. Its first argument, a context id or
    shard number, selects the shard."""
    SYSTEM_LEADER = auto()
    """Run the method on the leader of the Raft group that holds cluster-wide data, such as
    policies."""
    SYSTEM_REPLICA = auto()
    """Route a call to any node that has the cluster-wide data, such as policies. It runs locally if
    this node has a working replica of that data, and otherwise on the data's Raft leader."""
    NODE = auto()
    """Route a service call to the node whose number is the call's first argument."""


@dataclass(kw_only=True, eq=False)
class Operations:
    """The base class for services whose methods can be forwarded to other nodes with `@read` and
    `@write`. Subclasses add their dependencies as dataclass fields."""

    shards: ShardDirectory
    router: OperationRouter | None
    """Forwards operations to other nodes; None on a standalone node."""
    write_locks: WriteLocks
    rules: Rules
    now_ms: Callable[[], int]
    """Returns the current Unix time in milliseconds, for timestamping writes."""


type Method[Self: Operations, **P, Result] = Callable[
    Concatenate[Self, P], Coroutine[Any, Any, Result]
]


def read[Self: Operations, **P, Result](
    on: On,
) -> Callable[[Method[Self, P, Result]], Method[Self, P, Result]]:
    """Decorate a read-only method so that its calls are forwarded to the right node, as in
    `@read(On.SHARD_LEADER)`. A call raises `Unavailable` if that node's response is lost."""
    return lambda method: _declare(method, on, is_write=False)


def write[Self: Operations, **P, Result](
    on: On,
) -> Callable[[Method[Self, P, Result]], Method[Self, P, Result]]:
    """Decorate a method that changes data, so that calls are forwarded to the right node. `on` says
    which node that is, such as the shard's leader.

    If the response is lost, the caller gets `OutcomeUnknown`. If the method raises
    `NotShardLeader`, it is retried on the new leader, so it must not have changed anything yet.
    """
    return lambda method: _declare(method, on, is_write=True)


@dataclass(frozen=True, slots=True)
class _Operation:
    on: On
    call: RemoteCall[*tuple[Any, ...], Any]
    method: Callable[..., Awaitable[Any]]
    """The original method, without the `@read` or `@write` decorator that forwards calls to the
    right node."""


_OPERATIONS: defaultdict[str, list[_Operation]] = defaultdict(list)
"""The registry of all methods decorated with `@read` or `@write`, keyed by the name of their
class."""


def _declare[Self: Operations, **P, Result](
    method: Method[Self, P, Result], on: On, *, is_write: bool
) -> Method[Self, P, Result]:
    name, signature = f"service.{method.__name__}", inspect.signature(method)
    types = {"caller": Caller | None, **get_type_hints(method)}
    operation = _Operation(on, RemoteCall(name, types, is_write=is_write), method)
    _OPERATIONS[method.__qualname__.partition(".")[0]].append(operation)
    count = len(signature.parameters) - 1

    @wraps(method)
    async def routed(self: Self, /, *args: P.args, **kwargs: P.kwargs) -> Result:
        if self.router is None:
            return await method(self, *args, **kwargs)
        arguments: tuple[Any, ...] = args
        if len(arguments) < count:  # the wire has no keywords and no defaults
            bound = signature.bind(self, *args, **kwargs)
            bound.apply_defaults()
            arguments = bound.args[1:]
        return cast(Result, await self.router.run(operation, self, arguments))

    return routed


@dataclass(eq=False)
class OperationRouter:
    """Sends each call of a `@read` or `@write` method to the node that must run it, such as the
    shard's leader."""

    shards: ShardDirectory
    members: Members
    reports: Reports
    endpoint: Endpoint
    admission: Admission

    async def run(
        self, operation: _Operation, group: Operations, arguments: tuple[Any, ...]
    ) -> Any:
        """Call the method `operation` of the service object `group`. If this node cannot handle the
        call, forward it to one that can, usually the shard's leader.

        Raises the method's own errors, or those of `Endpoint.call_leader` if forwarding fails.
        """
        if operation.on is On.NODE:
            return await self.endpoint.call(arguments[0], operation.call, None, *arguments)
        shard = self._shard(operation, arguments)
        replica = self.shards.held(shard)
        needs_leader = operation.on in (On.SHARD_LEADER, On.SYSTEM_LEADER)
        if replica is not None and (replica.leads if needs_leader else _has_state(replica)):
            try:
                return await operation.method(group, *arguments)
            except NotShardLeader:
                pass  # its leadership is being transferred; the operation had no effect
            except Unavailable:
                # A partitioned replica serves local reads, but gets no read index for others.
                if needs_leader or not _is_partitioned(replica):
                    raise
        return await self.endpoint.call_leader(shard, operation.call, next_caller(), *arguments)

    def serve(self, groups: Iterable[Operations]) -> None:
        """Let other nodes call the `@read` and `@write` methods of the objects in `groups`."""
        for group in groups:
            for operation in _OPERATIONS[type(group).__name__]:
                self.endpoint.serve(operation.call, partial(self._handle, operation, group))

    async def _handle(
        self, operation: _Operation, group: Operations, caller: Caller | None, *arguments: Any
    ) -> Any:
        with nullcontext() if caller is None else await self.admission.admit_call(caller):
            if operation.on is not On.NODE:
                self.endpoint.require_leader(self._shard(operation, arguments))
            return await operation.method(group, *arguments)

    def _shard(self, operation: _Operation, arguments: tuple[Any, ...]) -> int:
        if operation.on in (On.SYSTEM_LEADER, On.SYSTEM_REPLICA):
            return SYSTEM_SHARD
        key: str | int = arguments[0]
        return shard_for(key, self.shards.count) if isinstance(key, str) else key

    @property
    def wait_s_max(self) -> float:
        """The longest that an operation, such as a long poll, may block. It is half the timeout for
        calls between nodes, so that a forwarded call still returns in time."""
        return self.endpoint.timeout_s / 2

    def can_read(self, context_id: str) -> bool:
        """Return whether this node can serve a linearizable read of a context from its own
        replica."""
        replica = self.shards.held(shard_for(context_id, self.shards.count))
        return replica is not None and _has_state(replica) and not _is_partitioned(replica)

    def reaches_leader(self, shard: int) -> bool:
        """Whether this node knows a leader of the shard, and is connected to it."""
        return self.endpoint.reaches(self.reports.find_leader(shard))

    def leader_name(self, context_id: str) -> str:
        """The name of the node that leads a context's shard, as far as this node knows."""
        shard = shard_for(context_id, self.shards.count)
        return self.members.node_name(self.reports.find_leader(shard))

    def other_leaders(self) -> list[int]:
        """Return the numbers of the other nodes that currently lead at least one shard."""
        leaders = {self.reports.find_leader(shard) for shard in range(self.shards.count)}
        return sorted(leaders - {0, self.members.number})


def _has_state(replica: Replica) -> bool:
    return replica.is_healthy and not replica.is_installing and replica.applied_index > 0


def _is_partitioned(replica: Replica) -> bool:
    return replica.is_partitioned and not replica.is_only_voter
