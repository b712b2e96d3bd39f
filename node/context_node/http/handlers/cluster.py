"""HTTP handlers for administering a cluster. They show its nodes, shards and API keys, and change
its membership and leaders.

Every change is safe to retry. A request may include a fencing token called `epoch`, and is rejected
if the cluster has already seen a higher one. This keeps an outdated controller process from undoing
the work of its replacement.
"""

import msgspec

from context_node.admission.rates import KeyCounts
from context_node.base.security.key_format import Identity, Scope
from context_node.cluster.nodes.admin import ClusterAdmin
from context_node.cluster.nodes.members import ShardMap
from context_node.control.health.cluster_view import ClusterView, SelfView, ShardComparison
from context_node.http.calls import Call
from context_node.http.environment import Environment
from context_node.http.routing import ADMIN, HANDLER, READ, SHARED, Routes
from context_node.http.schema.bodies import (
    BeginBody,
    ClockBody,
    ClusterBody,
    LeaderBody,
    LearnerBody,
    MembersBody,
    NodeBody,
)
from context_node.http.schema.queries import KeyQuery
from context_node.http.schema.responses import (
    ClockResetResponse,
    KeyErrors,
    KeyResponse,
    KeysResponse,
    KeyUsage,
    NodePoliciesResponse,
)
from context_node.state.api.errors import InvalidRequest, Unprocessable

BODY_BYTES_MAX = 64 * 1024
SHARD = "/v1/cluster/shards/{shard}"

routes = Routes("Cluster", is_exempt=True, errors=(422,), body_bytes_max=lambda _: BODY_BYTES_MAX)
key_routes = Routes("Keys")


@routes.add("GET", "/v1/shards", READ, SHARED, errors=())
async def get_shard_map(call: Call) -> ShardMap:
    """Show the URL of each shard's leader.

    A client can use this to send each request straight to the right node. To find a context's
    shard, hash its id with BLAKE2b (digest size 8). Read the hash as a big-endian integer, and take
    it modulo the number of shards (`shards` in the response).
    """
    return call.service.shard_map()


@routes.add("GET", "/v1/cluster", ADMIN)
async def get_cluster(call: Call) -> ClusterView:
    """Show nodes and shards.

    Queries every node. A node that does not respond within 2 s is reported as not alive. A
    standalone node shows itself."""
    return await (call.environment.overview or _admin(call)).get_cluster()


@routes.add("GET", "/v1/cluster/self", ADMIN)
async def get_self(call: Call) -> SelfView:
    """Show the node that receives the request.

    This also works before the node has joined a cluster.
    """
    return _admin(call).describe_self()


@routes.add("GET", "/v1/cluster/policies", ADMIN)
async def get_node_policies(call: Call) -> NodePoliciesResponse:
    """Show which version of each named policy each node applies."""
    return NodePoliciesResponse(await _admin(call).policies())


@routes.add("POST", "/v1/cluster", ADMIN)
async def begin_cluster(call: Call, body: BeginBody) -> None:
    """Create a cluster on the node that receives the request.

    Use this when all nodes were started with `--join` and are waiting for a cluster to exist. Send
    the request to only one of them, and the others will join it. Repeating it with the same
    `cluster_id` does nothing.
    """
    _admin(call).begin_cluster(body.cluster_id)


@routes.add("PATCH", "/v1/cluster", ADMIN)
async def change_cluster(call: Call, body: ClusterBody) -> None:
    """Change the replication factor, or raise the feature level.

    Raising the feature level finishes an upgrade by turning on the new release's features. Do it
    when every node runs that release, because the cluster then rejects older nodes.
    """
    admin = _admin(call)
    if body.replication_factor is None and body.feature_level is None:
        raise InvalidRequest(
            "Give replication_factor, feature_level or both.", field="replication_factor"
        )
    if body.replication_factor is not None:
        await admin.set_replication(body.replication_factor, body.epoch)
    if body.feature_level is not None:
        await admin.raise_level(body.feature_level, body.epoch)


@routes.add("PATCH", "/v1/cluster/nodes/{node}", ADMIN)
async def change_node(call: Call, node: str, body: NodeBody) -> None:
    """Cordon, drain or remove a node.

    `node` is the node's name or number. A request to drain the node returns immediately. Its
    replicas are moved to other nodes afterwards, when the cluster rebalances.
    """
    admin = _admin(call)
    await admin.mark_node(admin.find_node(node), **msgspec.structs.asdict(body))


@routes.add("POST", SHARD + "/learners", ADMIN)
async def add_learner(call: Call, shard: int, body: LearnerBody) -> None:
    """Add a Raft learner, a non-voting replica of the shard, to a node."""
    await _admin(call).add_learner(shard, body.node, body.epoch)


@routes.add("POST", SHARD + "/members", ADMIN)
async def change_members(call: Call, shard: int, body: MembersBody) -> None:
    """Promote learners to voters, and remove replicas.

    All changes take effect together, by Raft's joint consensus. The request is rejected if a
    learner is far behind, or if the leader's own replica would be removed.
    """
    await _admin(call).change_members(shard, tuple(body.promote), tuple(body.remove), body.epoch)


@routes.add("POST", SHARD + "/leader", ADMIN)
async def transfer_leader(call: Call, shard: int, body: LeaderBody) -> None:
    """Transfer the leadership of a shard."""
    await _admin(call).transfer_leader(shard, body.node, body.epoch)


@routes.add("POST", SHARD + "/compare", ADMIN, is_write=False)
async def compare_replicas(call: Call, shard: int) -> ShardComparison:
    """Compare the replicas of a shard.

    This checks that all replicas hold the same data. Each one hashes its data as of the same Raft
    log entry. Writes are not blocked.
    """
    return await _admin(call).compare(shard)


@routes.add("POST", SHARD + "/clock", ADMIN)
async def reset_clock(call: Call, shard: int, body: ClockBody) -> ClockResetResponse:
    """Reset a shard's timestamps that a wrong clock has set in the future.

    If the cluster's status reports `future_timestamps`, correct the clock and then call this. Each
    call repairs a batch of contexts, so repeat it until the response has `contexts: 0`. It also
    works on a standalone node.
    """
    call.service.clock_resets.check_shard(shard)
    return ClockResetResponse(await call.service.clock_resets.reset_clock(shard, body.now_ms))


@key_routes.add("GET", "/v1/key", READ, HANDLER)
async def get_key(call: Call, query: KeyQuery) -> KeyResponse:
    """Show the permissions, limits and storage usage of the request's API key."""
    if not query.usage:
        return _describe_key(call.environment, call.identity)
    return (await _describe_keys(call.environment, [call.identity]))[0]


@key_routes.add("GET", "/v1/keys", ADMIN)
async def list_keys(call: Call) -> KeysResponse:
    """List the permissions, limits and storage usage of all API keys."""
    keyring = call.environment.access.keyring
    identities = [] if keyring is None else keyring.identities()
    return KeysResponse(await _describe_keys(call.environment, identities))


async def _describe_keys(environment: Environment, identities: list[Identity]) -> list[KeyResponse]:
    totals = await environment.service.lists.totals([identity.prefix for identity in identities])
    return [
        msgspec.structs.replace(
            _describe_key(environment, identity),
            usage=KeyUsage(used.contexts, used.messages, used.bytes),
        )
        for identity, used in zip(identities, totals, strict=True)
    ]


def _describe_key(environment: Environment, identity: Identity) -> KeyResponse:
    rates = environment.admission.rates
    counts = [each.get(identity.key_id, KeyCounts()) for each in (rates.counts, rates.reported)]
    return KeyResponse(
        id=identity.key_id,
        name=identity.name,
        scopes=[scope.value for scope in Scope if scope in identity.scopes],
        prefix=identity.prefix,
        requests_per_second=identity.requests_per_second,
        storage_bytes=identity.storage_bytes,
        streams_max=environment.streams.limit_of(identity),
        refused=KeyErrors(
            sum(each.rate_limited for each in counts),
            sum(each.storage_limited for each in counts),
        ),
    )


def _admin(call: Call) -> ClusterAdmin:
    if call.environment.admin is None:
        raise Unprocessable(
            "This is a standalone node. Start it with --cluster-secret-file to make it the first"
            " node of a cluster."
        )
    return call.environment.admin
