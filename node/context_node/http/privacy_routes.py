"""The routes that erase or export a user, and read the audit trail."""

from context_node.http.audit import audited
from context_node.http.handlers import audit, selections
from context_node.http.routing import Confinement, Route
from context_node.http.schema import privacy
from context_node.security.key_format import Scope


def privacy_routes() -> tuple[Route, ...]:
    return (
        audited(Route(
            method="POST", path="/v1/erasures", name="eraseContexts", tag="Privacy",
            scope=Scope.WRITE, confinement=Confinement.HANDLER, is_write=True, makes_room=True,
            summary="Purge all contexts of a user, with their forks",
            description="Safe to repeat. One request takes about 1,000 contexts; 202 means that "
            "more are left. The key needs the scopes `read` and `write`.",
            handler=selections.erase, body=privacy.ErasureBody,
            responses={200: privacy.ErasureResponse, 202: privacy.ErasureResponse},
            errors=(400, 401, 403, 413, 415, 503),
        )),
        audited(Route(
            method="GET", path="/v1/export", name="exportContexts", tag="Privacy",
            scope=Scope.READ, confinement=Confinement.HANDLER, is_stream=True,
            summary="Stream all contexts of a user, with their forks, as JSON Lines",
            description="Each line is one context, as `contextstore import` reads it. Give "
            "`prefix`, `metadata.KEY=VALUE`, or both.",
            handler=selections.export, query=privacy.UserExportQuery, responses={200: None},
            content_types=("application/x-ndjson",), errors=(400, 401, 403, 503),
        )),
        Route(
            method="GET", path="/v1/audit", name="getAudit", tag="Privacy",
            scope=Scope.ADMIN, tenant_scope=Scope.READ, confinement=Confinement.HANDLER,
            summary="List erasures and administrative calls, the newest first",
            description="A key with a prefix needs the scope `read`, and gets the events of the "
            "keys with its prefix.",
            handler=audit.list_events, query=privacy.AuditQuery,
            responses={200: privacy.AuditResponse}, errors=(400, 401, 403, 503),
        ),
    )  # fmt: skip
