"""The table of all HTTP routes. The router and the OpenAPI document are generated from it."""

from dataclasses import replace
from typing import Any

from context_node.backup.sources import Origin
from context_node.cluster.shard_map import ShardMap
from context_node.contexts.api.backup_parts import ClusterRestore
from context_node.health.cluster_view import ClusterView, SelfView, ShardComparison
from context_node.http.audit import audited
from context_node.http.handlers import (
    backups,
    branches,
    cluster,
    compactions,
    contexts,
    deltas,
    files,
    health,
    keys,
    message_erasures,
    messages,
    patched_metadata,
    policies,
    restores,
    streams,
    window,
)
from context_node.http.privacy_routes import privacy_routes
from context_node.http.routing import Confinement, Route
from context_node.http.schema import bodies, cluster_bodies, queries, responses
from context_node.http.schema.compactions import CompactionsQuery, CompactionsResponse
from context_node.http.schema.keys import KeyResponse, KeysResponse
from context_node.http.search_routes import search_routes
from context_node.security.key_format import Scope

READ_ERRORS = (400, 401, 403, 404, 503)
WRITE_ERRORS = (400, 401, 403, 404, 409, 413, 415, 422, 503)
CONTEXT = "/v1/contexts/{id}"
PATH, HANDLER, SHARED = Confinement.PATH, Confinement.HANDLER, Confinement.SHARED


def all_routes() -> tuple[Route, ...]:
    """Every route, in the order of the documentation."""
    routes = (
        *context_routes(),
        *message_routes(),
        *window_routes(),
        *search_routes(),
        *stream_routes(),
        *policy_routes(),
        *privacy_routes(),
        *key_routes(),
        *(replace(route, is_exempt=True) for route in cluster_routes()),
        *backup_routes(),
        *restore_routes(),
        *health_routes(),
    )
    return tuple(
        audited(one) if one.scope is Scope.ADMIN and one.is_write else one for one in routes
    )


def context_routes() -> tuple[Route, ...]:
    one = {200: responses.ContextResponse}
    return (
        Route(
            method="PUT", path=CONTEXT, name="putContext", tag="Contexts", scope=Scope.WRITE,
            confinement=PATH,
            is_write=True, is_keyed=True,
            summary="Create a context, or change its configuration",
            description="Omitted fields keep their values. A PUT without changes writes nothing. "
            "A PUT on a deleted context restores it.",
            handler=contexts.put, body=bodies.ContextBody,
            responses={200: responses.ContextResponse, 201: responses.ContextResponse},
            errors=WRITE_ERRORS,
        ),
        Route(
            method="GET", path=CONTEXT, name="getContext", tag="Contexts", scope=Scope.READ,
            confinement=PATH,
            summary="Show a context", handler=contexts.get, query=queries.ReadQuery, responses=one,
            errors=READ_ERRORS,
        ),
        Route(
            method="DELETE", path=CONTEXT, name="deleteContext", tag="Contexts", scope=Scope.WRITE,
            confinement=PATH,
            is_write=True,
            summary="Delete or purge a context",
            description="A deleted context stays readable and rejects writes. `purge=true` "
            "permanently erases its history and window.",
            handler=contexts.delete, query=queries.DeleteQuery, responses={204: None},
            errors=READ_ERRORS,
        ),
        Route(
            method="PATCH", path=CONTEXT + "/metadata", name="patchMetadata", tag="Contexts",
            scope=Scope.WRITE, confinement=PATH,
            is_write=True, is_keyed=True,
            summary="Change metadata by a JSON merge patch (RFC 7396)",
            description="As `application/json` the body is `{\"metadata\": patch}`; as "
            "`application/merge-patch+json` it is the patch itself.",
            handler=contexts.patch_metadata, body=bodies.PatchBody,
            request_content_types=contexts.PATCH_TYPES, responses=one,
            errors=WRITE_ERRORS,
        ),
        Route(
            method="GET", path="/v1/contexts", name="listContexts", tag="Contexts",
            scope=Scope.READ, confinement=HANDLER,
            summary="List contexts",
            description="`metadata.KEY=VALUE` selects contexts with this scalar value in a "
            "top-level metadata field. In the order `-last_message_at`, a context without messages "
            "counts from its creation.",
            handler=contexts.list_contexts, query=queries.ListQuery,
            responses={200: responses.ContextsResponse},
            errors=(400, 401, 403, 503),
        ),
        Route(
            method="POST", path="/v1/contexts", name="createContext", tag="Contexts",
            scope=Scope.WRITE, is_write=True, is_keyed=True, confinement=HANDLER,
            summary="Create a context with a generated id", handler=contexts.create,
            body=bodies.ContextBody,
            responses={201: responses.ContextResponse}, errors=WRITE_ERRORS,
        ),
        Route(
            method="POST", path=CONTEXT + "/fork", name="forkContext", tag="Contexts",
            scope=Scope.WRITE, is_write=True, is_keyed=True, confinement=PATH,
            summary="Create a context with the history of this one up to a message",
            description="The fork has the settings of this context, and its window of that time.",
            handler=contexts.fork, body=bodies.ForkBody,
            responses={201: responses.ContextResponse}, errors=WRITE_ERRORS,
        ),
        Route(
            method="PUT", path=CONTEXT + "/branch", name="switchBranch", tag="Contexts",
            scope=Scope.WRITE, is_write=True, is_keyed=True, confinement=PATH,
            summary="Make another branch of the history the active one",
            description="The window becomes the one that this branch last had. Pages, streams and "
            "the next append follow the branch.",
            handler=branches.switch, body=bodies.BranchBody,
            responses={200: responses.ContextResponse}, errors=WRITE_ERRORS,
        ),
        Route(
            method="POST", path=CONTEXT + "/restore", name="restoreContext", tag="Contexts",
            scope=Scope.ADMIN, is_write=True, is_repeated=True,
            summary="Restore part of an archived context (only for `contextstore restore`)",
            description="The binary format of the body changes with the command. Parts may be "
            "repeated. The context accepts no other writes until it is complete.",
            handler=contexts.restore, body=dict, request_content_types=(restores.MSGPACK,),
            responses={200: responses.RestoreResponse},
            errors=(400, 401, 403, 409, 413, 415, 422, 503),
        ),
    )  # fmt: skip


def message_routes() -> tuple[Route, ...]:
    pins = CONTEXT + "/messages/{seq}/pin"
    patch: dict[str, Any] = {
        "tag": "Messages", "scope": Scope.WRITE, "confinement": PATH,
        "is_write": True, "is_keyed": True,
        "description": "The window stays as it is. The body is as for a context's metadata.",
        "body": bodies.PatchBody, "request_content_types": contexts.PATCH_TYPES,
        "responses": {200: responses.MessageMetadataResponse}, "errors": WRITE_ERRORS,
    }  # fmt: skip
    return (
        Route(
            method="POST", path=CONTEXT + "/messages", name="appendMessages", tag="Messages",
            scope=Scope.WRITE, is_frequent=True, confinement=PATH,
            is_write=True, is_keyed=True, summary="Append one message, or several atomically",
            description="201 means that the messages are in the fsynced log of a majority of the "
            "replicas, and applied. An `Idempotency-Key` or message `id`s make retries safe. With "
            "`window`, the response has the window after the append.",
            handler=messages.append, query=queries.AppendQuery, body=bodies.AppendBody,
            responses={201: responses.AppendResponse},
            errors=WRITE_ERRORS,
        ),
        Route(
            method="POST", path=CONTEXT + "/deltas", name="appendDelta", tag="Messages",
            scope=Scope.WRITE, is_frequent=True, confinement=PATH,
            is_write=True, summary="Add text to the open message",
            description="It has the effect of an append of the whole message. A retry is safe. "
            "After 409, append the whole message.",
            handler=deltas.append, body=bodies.DeltaBody,
            responses={201: responses.AppendResponse},
            errors=WRITE_ERRORS,
        ),
        Route(
            method="GET", path=CONTEXT + "/messages", name="getMessages", tag="Messages",
            scope=Scope.READ, confinement=PATH,
            summary="Page through the history", handler=messages.page, query=queries.PageQuery,
            responses={200: responses.MessagesResponse | responses.FormattedMessagesResponse},
            errors=READ_ERRORS,
        ),
        Route(
            method="GET", path=CONTEXT + "/messages/by-id/{message_id}", name="getMessageById",
            tag="Messages", scope=Scope.READ, confinement=PATH,
            summary="Find a message by the id that the client gave it", handler=messages.by_id,
            query=queries.MessageQuery,
            responses={200: responses.Message | responses.FormattedMessage}, errors=READ_ERRORS,
        ),
        Route(
            method="DELETE", path=CONTEXT + "/messages/by-id/{message_id}",
            name="eraseMessageById", tag="Messages", scope=Scope.WRITE, confinement=PATH,
            is_write=True, summary="Erase a message by the id that the client gave it",
            handler=message_erasures.erase_by_id,
            responses={200: responses.ErasedResponse}, errors=(*READ_ERRORS, 422),
        ),
        Route(
            method="DELETE", path=CONTEXT + "/messages/{seq}", name="eraseMessage", tag="Messages",
            scope=Scope.WRITE, confinement=PATH, is_write=True,
            summary="Erase a message for good",
            description="Its seq stays as a tombstone. Its text leaves all windows, the summaries "
            "that covered it, the forks that have it, its files and the archive. A retry is safe.",
            handler=message_erasures.erase,
            responses={200: responses.ErasedResponse}, errors=(*READ_ERRORS, 422),
        ),
        Route(
            method="GET", path=CONTEXT + "/tail", name="getTail", tag="Messages", scope=Scope.READ,
            confinement=PATH,
            summary="Page backwards from the newest message",
            description="Within a page the order is chronological.", handler=messages.tail,
            query=queries.TailQuery,
            responses={200: responses.MessagesResponse | responses.FormattedMessagesResponse},
            errors=READ_ERRORS,
        ),
        Route(
            method="GET", path=CONTEXT + "/export", name="exportContext", tag="Messages",
            scope=Scope.READ, is_stream=True, confinement=PATH,
            summary="Stream the whole history as JSON Lines", handler=messages.export,
            query=queries.ExportQuery,
            responses={200: None},
            content_types=("application/x-ndjson",), errors=READ_ERRORS,
        ),
        Route(
            method="PATCH", path=CONTEXT + "/messages/{seq}/metadata", name="patchMessageMetadata",
            summary="Change a message's metadata by a JSON merge patch (RFC 7396)",
            handler=patched_metadata.by_seq, **patch,
        ),
        Route(
            method="PATCH", path=CONTEXT + "/messages/by-id/{message_id}/metadata",
            name="patchMessageMetadataById",
            summary="Change the metadata of the message with this id",
            handler=patched_metadata.by_id, **patch,
        ),
        Route(
            method="GET", path=CONTEXT + "/files/{sha256}", name="getFile", tag="Messages",
            scope=Scope.READ, is_stream=True, has_ranges=True, confinement=PATH,
            summary="Download a file that a message of the context has", handler=files.get,
            description="Images, audio, video and plain text have their media type. Other files "
            "are downloads, so that a browser never runs them.",
            responses={200: None, 206: None, 304: None},
            content_types=("*/*",), errors=(*READ_ERRORS, 416),
        ),
        Route(
            method="PUT", path=pins, name="pinMessage", tag="Messages", scope=Scope.WRITE,
            confinement=PATH,
            is_write=True,
            summary="Pin a message, so that it stays in the window", handler=messages.pin,
            responses={200: responses.VersionResponse},
            errors=(400, 401, 403, 404, 409, 422, 503),
        ),
        Route(
            method="DELETE", path=pins, name="unpinMessage", tag="Messages", scope=Scope.WRITE,
            confinement=PATH,
            is_write=True,
            summary="Unpin a message", handler=messages.unpin,
            responses={200: responses.VersionResponse},
            errors=(400, 401, 403, 404, 409, 422, 503),
        ),
    )  # fmt: skip


def window_routes() -> tuple[Route, ...]:
    return (
        Route(
            method="GET", path=CONTEXT + "/context", name="getWindow", tag="Window",
            scope=Scope.READ, is_frequent=True, confinement=PATH,
            summary="Read the window, the input for the model",
            description="Send the last `ETag` as `If-None-Match` to get 304 if the window is "
            "unchanged. With `base`, the response has only what is new.",
            handler=window.get, query=queries.WindowQuery,
            responses={200: responses.WindowResponse | responses.FormattedWindow, 304: None},
            errors=(400, 401, 403, 404, 409, 422, 503),
        ),
        Route(
            method="POST", path=CONTEXT + "/compact", name="compactContext", tag="Window",
            scope=Scope.WRITE, is_write=True, is_keyed=True, confinement=PATH,
            summary="Replace messages of the window",
            description="A dry run also needs the scope `read`.", handler=window.compact,
            body=bodies.CompactBody,
            responses={200: responses.VersionResponse | responses.DryRunResponse},
            errors=WRITE_ERRORS,
        ),
        Route(
            method="POST", path=CONTEXT + "/usage", name="reportUsage", tag="Window",
            scope=Scope.WRITE, confinement=PATH,
            is_write=True, is_keyed=True,
            summary="Report what a provider counted for a window",
            description="Corrects the size of later windows.",
            handler=contexts.report_usage, body=bodies.UsageBody,
            responses={200: responses.ContextResponse},
            errors=WRITE_ERRORS,
        ),
    )  # fmt: skip


def stream_routes() -> tuple[Route, ...]:
    return (
        Route(
            method="GET", path=CONTEXT + "/stream", name="streamContext", tag="Streams",
            scope=Scope.READ, is_stream=True, is_waiting=True, confinement=PATH,
            summary="Follow a context: replay from a cursor, then live",
            description="A WebSocket, or Server-Sent Events with `Accept: text/event-stream`. "
            "Events: message, metadata, context, compaction, erased, tombstoned, purged, gap, "
            "heartbeat, closing. "
            "With a `format`, the data of a message is `{seq, messages}`. "
            "Browsers authenticate with the subprotocols `contextstore.v1` and "
            "`contextstore.bearer.KEY`, or with a ticket.",
            handler=streams.stream, query=queries.StreamQuery, responses={101: None, 200: None},
            content_types=("text/event-stream",),
            errors=(400, 401, 403, 404, 409, 503),
        ),
        Route(
            method="POST", path=CONTEXT + "/stream-ticket", name="createStreamTicket",
            tag="Streams", scope=Scope.READ, confinement=PATH,
            summary="Create a short-lived ticket for one stream, for clients that cannot set "
            "headers",
            handler=streams.ticket,
            responses={201: responses.TicketResponse}, errors=READ_ERRORS,
        ),
    )  # fmt: skip


def policy_routes() -> tuple[Route, ...]:
    one = "/v1/policies/{name}"
    return (
        Route(
            method="PUT", path=one, name="putPolicy", tag="Policies", scope=Scope.ADMIN,
            is_write=True, is_repeated=True,
            summary="Create or replace a policy", handler=policies.put,
            body=bodies.NamedPolicyBody,
            responses={200: responses.NamedPolicyResponse},
            errors=(400, 401, 403, 409, 413, 415, 422, 503),
        ),
        Route(
            method="GET", path=one, name="getPolicy", tag="Policies", scope=Scope.READ,
            confinement=HANDLER,
            summary="Show a policy",
            handler=policies.get, responses={200: responses.NamedPolicyResponse},
            errors=READ_ERRORS,
        ),
        Route(
            method="DELETE", path=one, name="deletePolicy", tag="Policies", scope=Scope.ADMIN,
            is_write=True,
            summary="Delete a policy",
            description="Contexts that use the policy keep their copy. New references to it are "
            "rejected.",
            handler=policies.delete, responses={204: None}, errors=READ_ERRORS,
        ),
        Route(
            method="POST", path="/v1/policies/preview", name="previewPolicy", tag="Policies",
            scope=Scope.READ, confinement=HANDLER,
            summary="Try a policy on a stored or given conversation", handler=policies.preview,
            description="Replays the conversation message by message. Writes nothing.",
            body=bodies.PolicyPreviewBody,
            responses={200: responses.PolicyPreviewResponse},
            errors=(400, 401, 403, 404, 409, 413, 415, 422, 503),
        ),
        Route(
            method="GET", path="/v1/policies", name="listPolicies", tag="Policies",
            scope=Scope.READ, summary="List policies", confinement=HANDLER,
            handler=policies.list_policies, responses={200: responses.PoliciesResponse},
            errors=(400, 401, 403, 503),
        ),
        Route(
            method="GET", path="/v1/compactions", name="takeCompactions", tag="Policies",
            scope=Scope.WRITE, is_write=True, is_waiting=True, confinement=HANDLER,
            summary="Take ranges that your own worker replaces",
            description="For contexts with a `worker` policy. Each range is reserved for the "
            "caller until `until`. The key needs the scopes `read` and `write`.",
            handler=compactions.take, query=CompactionsQuery, responses={200: CompactionsResponse},
            errors=READ_ERRORS,
        ),
    )  # fmt: skip


def key_routes() -> tuple[Route, ...]:
    return (
        Route(
            method="GET", path="/v1/key", name="getKey", tag="Keys", scope=Scope.READ,
            confinement=HANDLER,
            summary="Show the prefix, limits and usage of the key that asks",
            handler=keys.get_own, responses={200: KeyResponse}, errors=(400, 401, 403, 503),
        ),
        Route(
            method="GET", path="/v1/keys", name="listKeys", tag="Keys", scope=Scope.ADMIN,
            summary="List the prefixes, limits and usage of all keys",
            handler=keys.list_keys, responses={200: KeysResponse}, errors=(400, 401, 403, 503),
        ),
    )  # fmt: skip


def cluster_routes() -> tuple[Route, ...]:
    shard = "/v1/cluster/shards/{shard}"
    step: dict[str, Any] = {
        "tag": "Cluster",
        "scope": Scope.ADMIN,
        "is_write": True,
        "responses": {204: None},
        "errors": (400, 401, 403, 413, 415, 422, 503),
    }
    return (
        Route(
            method="GET", path="/v1/shards", name="getShardMap", tag="Cluster", scope=Scope.READ,
            confinement=SHARED,
            summary="Show the URL of each shard's leader",
            description="For clients that send requests straight to the leaders. The shard of a "
            "context is the BLAKE2b hash of its id (digest size 8, big-endian) modulo `shards`.",
            handler=cluster.get_shard_map, responses={200: ShardMap}, errors=(400, 401, 403, 503),
        ),
        Route(
            method="GET", path="/v1/cluster", name="getCluster", tag="Cluster", scope=Scope.ADMIN,
            summary="Show nodes and shards",
            description="Queries every node. A node that does not respond within 2 s is reported "
            "as not alive. A standalone node shows itself.",
            handler=cluster.get_cluster,
            responses={200: ClusterView}, errors=(400, 401, 403, 422, 503),
        ),
        Route(
            method="GET", path="/v1/cluster/self", name="getSelf", tag="Cluster", scope=Scope.ADMIN,
            summary="Show the node that receives the request",
            description="Also works while the node waits for a cluster.",
            handler=cluster.look_at_self, responses={200: SelfView},
            errors=(400, 401, 403, 422, 503),
        ),
        Route(
            method="GET", path="/v1/cluster/policies", name="getNodePolicies", tag="Cluster",
            scope=Scope.ADMIN,
            summary="Show which named policies each node follows",
            handler=cluster.policies, responses={200: cluster_bodies.NodePoliciesResponse},
            errors=(400, 401, 403, 422, 503),
        ),
        Route(
            method="POST", path="/v1/cluster", name="beginCluster",
            summary="Create a cluster on the node that receives the request",
            description="For a node that was started with --join and waits for a cluster. Send "
            "this to one node only; the others join it. Repeating it with the same id does "
            "nothing.",
            handler=cluster.begin, body=cluster_bodies.BeginBody, **step,
        ),
        Route(
            method="PATCH", path="/v1/cluster", name="changeCluster",
            summary="Change the replication factor, or raise the feature level",
            description="Raise the feature level when every node runs the new version. From then "
            "on the cluster rejects nodes with older versions.",
            handler=cluster.change, body=cluster_bodies.ClusterBody, **step,
        ),
        Route(
            method="PATCH", path="/v1/cluster/nodes/{node}", name="changeNode",
            summary="Cordon, drain or remove a node",
            description="`node` is a name or a number. `draining` only marks the node; the planner "
            "then moves its replicas to other nodes.",
            handler=cluster.change_node, body=cluster_bodies.NodeBody, **step,
        ),
        Route(
            method="POST", path=shard + "/learners", name="addLearner",
            summary="Add a learner replica to a node",
            handler=cluster.add_learner, body=cluster_bodies.LearnerBody, **step,
        ),
        Route(
            method="POST", path=shard + "/members", name="changeMembers",
            summary="Promote learners to voters, and remove replicas",
            description="One joint configuration change. Rejected if a learner is far behind, or "
            "if it removes the leader's own replica.",
            handler=cluster.change_members, body=cluster_bodies.MembersBody, **step,
        ),
        Route(
            method="POST", path=shard + "/leader", name="transferLeader",
            summary="Transfer the leadership of a shard",
            handler=cluster.transfer_leader, body=cluster_bodies.LeaderBody, **step,
        ),
        Route(
            method="POST", path=shard + "/compare", name="compareReplicas", tag="Cluster",
            scope=Scope.ADMIN,
            summary="Compare the replicas of a shard",
            description="Each replica hashes its whole state directly after the same log entry. "
            "Writes continue.",
            handler=cluster.compare, responses={200: ShardComparison},
            errors=(400, 401, 403, 422, 503),
        ),
    )  # fmt: skip


def backup_routes() -> tuple[Route, ...]:
    backup: dict[str, Any] = {
        "path": "/v1/cluster/backup",
        "tag": "Cluster",
        "scope": Scope.ADMIN,
        "is_exempt": True,  # The node paces them itself, and a backup must finish under load.
    }
    errors = (400, 401, 403, 413, 415, 422, 503)
    return (
        Route(
            method="GET", name="getBackupOrigin",
            summary="Show what a backup records about the cluster",
            handler=backups.origin, responses={200: Origin}, errors=(400, 401, 403, 503), **backup,
        ),
        Route(
            method="POST", name="readBackupPage",
            summary="Read rows of a shard (only for `contextstore backup create`)",
            description="The binary format of body and response changes with the command.",
            handler=backups.page, body=dict, request_content_types=(backups.MSGPACK,),
            responses={200: None}, content_types=(backups.MSGPACK,), errors=errors, **backup,
        ),
        Route(
            method="PUT", name="noteBackup", is_write=True,
            summary="Record a complete backup",
            description="`GET /v1/cluster` and the metrics show the one that began last.",
            handler=backups.note, body=cluster_bodies.BackupBody, responses={204: None},
            errors=errors, **backup,
        ),
    )  # fmt: skip


def restore_routes() -> tuple[Route, ...]:
    restore: dict[str, Any] = {
        "path": "/v1/cluster/restore",
        "tag": "Cluster",
        "scope": Scope.ADMIN,
    }
    step: dict[str, Any] = {
        "description": "The binary format of the body changes with the command. May be repeated.",
        "is_write": True,
        "body": dict,
        "request_content_types": (restores.MSGPACK,),
        "errors": (400, 401, 403, 413, 415, 422, 503),
    }
    return (
        Route(
            method="GET", name="getRestore", summary="Show how far a backup is restored",
            handler=restores.get, responses={200: ClusterRestore}, errors=(400, 401, 403, 503),
            **restore,
        ),
        Route(
            method="PUT", name="beginRestore",
            summary="Begin to restore a backup (only for `contextstore backup restore`)",
            handler=restores.begin, responses={200: ClusterRestore}, **restore, **step,
        ),
        Route(
            method="POST", name="restorePart", is_repeated=True,
            summary="Restore part of a backup (only for `contextstore backup restore`)",
            handler=restores.add_part, responses={204: None}, **restore, **step,
        ),
        Route(
            method="PATCH", name="repeatErasures", is_repeated=True,
            summary="Repeat erasures in a restored backup (only for `contextstore backup restore`)",
            handler=restores.repeat_erasures, responses={204: None}, **restore, **step,
        ),
    )  # fmt: skip


def health_routes() -> tuple[Route, ...]:
    return (
        Route(
            method="GET", path="/health/live", name="getLive", tag="Node", scope=None,
            is_exempt=True, summary="Check that the process responds",
            handler=health.live, responses={200: responses.HealthResponse},
        ),
        Route(
            method="GET", path="/health/ready", name="getReady", tag="Node", scope=None,
            is_exempt=True,
            summary="Check that the node can serve requests", handler=health.ready,
            responses={200: responses.HealthResponse, 503: responses.HealthResponse},
        ),
        Route(
            method="GET", path="/metrics", name="getMetrics", tag="Node", scope=None,
            is_exempt=True, summary="Metrics for Prometheus",
            handler=health.metrics, responses={200: None}, content_types=("text/plain",),
        ),
        Route(
            method="GET", path="/openapi.json", name="getOpenapi", tag="Node", scope=None,
            is_exempt=True, summary="This OpenAPI document",
            handler=health.page, responses={200: dict},
        ),
        Route(
            method="GET", path="/docs", name="getDocs", tag="Node", scope=None, is_exempt=True,
            summary="This documentation as a page",
            handler=health.page, responses={200: None}, content_types=("text/html",),
        ),
        Route(
            method="GET", path="/runbook", name="getRunbook", tag="Node", scope=None,
            is_exempt=True, summary="What to do when something is wrong, as a page",
            handler=health.page, responses={200: None}, content_types=("text/html",),
        ),
        Route(
            method="GET", path="/", name="getConsole", tag="Node", scope=None, is_exempt=True,
            summary="The console: conversations and their windows, in a browser",
            handler=health.page, responses={200: None}, content_types=("text/html",),
        ),
    )  # fmt: skip
