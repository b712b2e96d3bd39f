"""Declares where an operation runs, takes it there, and repeats it if its command was stale.

    class Writes(Operations):
        @write(On.SHARD_LEADER)
        async def report_usage(self, context_id: str, request: Usage) -> ContextView: ...

That is the whole declaration. If the operation must run on another node, the router sends the
arguments there and returns the result, both as MessagePack of the annotated types. So every
parameter has a type that msgspec can decode, and none is keyword-only. Nodes of two versions call
each other: the name and the parameters of a released operation never change.

A method without a decorator runs on the node that is asked. A call from another node is handled or
refused, never forwarded again. A write whose response was lost is never sent again (P13). A call
names the client for which it is made, and passes admission control as that client's request.
"""

import asyncio
import inspect
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar, cast, get_type_hints

from context_node.admission.scheduler import Admission, Caller, next_caller
from context_node.cluster.nodes.endpoint import Endpoint
from context_node.cluster.nodes.members import Members
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.rpc import RemoteCall
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.cluster.replication.shards import SYSTEM_SHARD, NotShardLeader
from context_node.control.placement.shard_ids import shard_for
from context_node.state.api.errors import Stale, Unavailable
from context_node.state.shard.commands import Rules

FREE_ATTEMPTS = 2
"""Attempts that make no other write wait. A late tool result always needs two."""

RETRIES_MAX = 8
"""Maximum number of further attempts. Writes that had begun before can still spoil the first
ones."""


class On(Enum):
    """Where an operation runs."""

    SHARD_LEADER = auto()
    """On the leader of the shard that the first argument names: a context id, or a shard number."""
    SHARD_REPLICA = auto()
    """On this node if it has a working replica of that shard, and otherwise on the leader."""
    SYSTEM_LEADER = auto()
    """As `SHARD_LEADER`, for the system group."""
    SYSTEM_REPLICA = auto()
    """As `SHARD_REPLICA`, for the system group."""
    NODE = auto()
    """On the node whose number is the first argument."""


@dataclass(kw_only=True, eq=False)
class Operations:
    """A group of operations. A subclass adds a field for each other part that it uses."""

    shards: ShardDirectory
    router: "OperationRouter | None"
    """None on a node without a cluster."""
    proposer: "Proposer"
    rules: Rules
    now_ms: Callable[[], int]
    """Every command has this time, and those for a context have the `rules`."""


Self = TypeVar("Self", bound=Operations)
P = ParamSpec("P")
Result = TypeVar("Result")
Method = Callable[Concatenate[Self, P], Coroutine[Any, Any, Result]]


def read(on: On) -> Callable[[Method[Self, P, Result]], Method[Self, P, Result]]:
    """Declare an operation that changes nothing. If its response is lost between two nodes, it
    raises `Unavailable`."""
    return lambda method: _declare(method, on, is_write=False)


def write(on: On) -> Callable[[Method[Self, P, Result]], Method[Self, P, Result]]:
    """Declare an operation that changes something. If its response is lost between two nodes, it
    raises `OutcomeUnknown`. It may raise `NotShardLeader` only before it has an effect, because
    it then runs again on the new leader."""
    return lambda method: _declare(method, on, is_write=True)


@dataclass(frozen=True, slots=True)
class _Operation:
    on: On
    call: RemoteCall[*tuple[Any, ...], Any]
    method: Callable[..., Awaitable[Any]]
    """Runs it on this node."""


_OPERATIONS: defaultdict[str, list[_Operation]] = defaultdict(list)
"""All that are declared, by the name of their class."""


def _declare(method: Method[Self, P, Result], on: On, *, is_write: bool) -> Method[Self, P, Result]:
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
    """Runs each operation on the node of a cluster that its declaration names."""

    shards: ShardDirectory
    members: Members
    reports: Reports
    endpoint: Endpoint
    admission: Admission

    async def run(
        self, operation: _Operation, group: Operations, arguments: tuple[Any, ...]
    ) -> Any:
        """The result of an operation. Raises its errors, and those of `Endpoint.call_leader`."""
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
        """Run the operations that other nodes send on these groups."""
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
        """How long an operation on another node may wait, so that its call does not time out."""
        return self.endpoint.timeout_s / 2

    def can_read(self, context_id: str) -> bool:
        """Whether this node's replica serves linearizable reads of a context."""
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
        """The numbers of the other nodes that lead shards of contexts."""
        leaders = {self.reports.find_leader(shard) for shard in range(self.shards.count)}
        return sorted(leaders - {0, self.members.number})


class Proposer:
    """Repeats the writes on one node whose commands were stale; see `contexts.apply.checks`.

        await proposer.repeat(context_id, attempt)    # `attempt` reads, counts and proposes

    A busy context could make a slow attempt stale every time. So once a write has been stale twice,
    the other writes to its context wait until it has ended."""

    def __init__(self) -> None:
        self._retrying: dict[str, asyncio.Event] = {}
        """By name, the end of the write that is being repeated."""

    async def repeat(self, name: str, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """The result of the first attempt that does not raise `Stale`. `name` is the id of the
        context, and `attempt` must not call this method. Raises `Unavailable` after `RETRIES_MAX`
        retries."""
        for _ in range(FREE_ATTEMPTS):
            while name in self._retrying:
                await self._retrying[name].wait()
            try:
                return await attempt()
            except Stale:
                pass  # A stale command has changed nothing.
        while name in self._retrying:
            await self._retrying[name].wait()
        self._retrying[name] = asyncio.Event()
        try:
            for _ in range(RETRIES_MAX):
                with suppress(Stale):
                    return await attempt()
        finally:
            self._retrying.pop(name).set()
        raise Unavailable("Other writes keep changing the context; retry.", retry_after_s=1)


def _has_state(replica: Replica) -> bool:
    return replica.is_healthy and not replica.is_installing and replica.applied_index > 0


def _is_partitioned(replica: Replica) -> bool:
    return replica.is_partitioned and not replica.is_only_voter
