"""Compares a cluster's volume claims with `spec.storage`, to decide which to resize or recreate,
and to report the progress.

A resize counts as finished only when the claim's status shows the new capacity.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from context_operator.planning.observed import age_s
from context_operator.planning.steps import Diagnosis, VolumeReport
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object, Storage, parse_bytes

RESIZE_S = 300.0
"""How long Kubernetes may retry a failed resize, or take to grow a file system, before the cluster
is marked as `Stalled`."""

INFEASIBLE = ("ControllerResizeInfeasible", "NodeResizeInfeasible")
RESIZE_ERRORS = ("ControllerResizeError", "NodeResizeError")


@dataclass(frozen=True, slots=True)
class Claim:
    """The fields of a pod's PersistentVolumeClaim that the operator needs. Sizes are Kubernetes
    quantities, such as `10Gi`."""

    ordinal: int
    name: str
    uid: str
    version: str
    request: str
    capacity: str
    """The actual size of the volume. Empty until the claim is bound."""
    is_blank: bool
    """Whether this PersistentVolumeClaim is certain to hold no data, because it was created empty
    and has never been bound to a volume."""
    made_for: str
    """The storage class that the cluster's spec named when this PersistentVolumeClaim was created.
    Empty for the default class."""
    created_at: str
    is_deleting: bool
    status: Object


def parse_claims(cluster: str, claims: Iterable[Object]) -> list[Claim]:
    """Parse the volume claims of the cluster's pods, sorted by pod number."""
    found = []
    for claim in claims:
        meta, spec, status = claim["metadata"], claim["spec"], claim.get("status") or {}
        ordinal = names.parse_ordinal(cluster, meta["name"].removeprefix(f"{names.DATA_VOLUME}-"))
        if ordinal is None:
            continue
        made_for = (meta.get("annotations") or {}).get(names.STORAGE_CLASS)
        # A restored claim is pending too, but names the source of its data.
        has_source = any(
            spec.get(one) for one in ("volumeName", "dataSource", "dataSourceRef", "selector")
        )
        found.append(
            Claim(
                ordinal=ordinal,
                name=meta["name"],
                uid=meta["uid"],
                version=meta.get("resourceVersion", ""),
                request=spec["resources"]["requests"]["storage"],
                capacity=(status.get("capacity") or {}).get("storage", ""),
                is_blank=made_for is not None and not has_source,
                made_for=made_for or "",
                created_at=meta.get("creationTimestamp", ""),
                is_deleting="deletionTimestamp" in meta,
                status=status,
            )
        )
    return sorted(found, key=lambda claim: claim.ordinal)


def has_outdated_template(stateful_set: Object, wanted: Storage) -> bool:
    """Return whether the size or storage class in the StatefulSet's volume claim template differs
    from `wanted`."""
    spec = stateful_set["spec"]["volumeClaimTemplates"][0]["spec"]
    return (
        spec.get("storageClassName"),
        parse_bytes(spec["resources"]["requests"]["storage"]),
    ) != (
        wanted.storage_class_name,
        parse_bytes(wanted.size),
    )


def is_discardable(claim: Claim, cluster: Cluster) -> bool:
    """Return whether a volume claim should be deleted and recreated: it never got a volume, and its
    size or storage class may be outdated."""
    wanted = cluster.spec.storage
    return claim.is_blank and (
        claim.made_for != (wanted.storage_class_name or "")
        or parse_bytes(claim.request) != parse_bytes(wanted.size)
        # The claim is older than the cluster, and the default class may have changed since.
        or age_s(claim.created_at, cluster.metadata.creation_timestamp) > 0
    )


def needs_request(claim: Claim, wanted: Storage) -> bool:
    """Return whether the operator must request a resize of this volume claim. That is so if the
    volume is too small and the wanted size has not been requested yet."""
    # After a failed resize the request may also go down, but Kubernetes accepts only a size above
    # the capacity.
    return _is_small(claim, wanted) and parse_bytes(claim.request) != parse_bytes(wanted.size)


def assess(claims: Sequence[Claim], wanted: Storage, rejection: str, now: str) -> VolumeReport:
    """Summarize the size of the volumes and the progress of any resize. `rejection` is Kubernetes'
    error if it has rejected the resize."""
    bound = [claim for claim in claims if claim.capacity and not claim.is_deleting]
    if not bound:
        return VolumeReport()
    # A provisioner may round up, so the capacity can be above the size that was asked for.
    size = min((one for claim in bound for one in (claim.request, claim.capacity)), key=parse_bytes)
    small = [claim for claim in bound if _is_small(claim, wanted)]
    if not small:
        return VolumeReport(len(bound), size, remark=_remark(bound, wanted))
    back = f"set storage.size back to {size}"
    if rejection:
        message = (
            f"{rejection}. Raise the quota or let the storage class expand volumes, or {back}."
        )
        return VolumeReport(len(bound), size, Diagnosis("ResizeRefused", message), is_stalled=True)
    is_stalled, shortfall = max(
        (_resize_state(claim, wanted, back, now) for claim in small), key=lambda one: one[0]
    )
    return VolumeReport(len(bound), size, shortfall, is_stalled)


def _resize_state(claim: Claim, wanted: Storage, back: str, now: str) -> tuple[bool, Diagnosis]:
    """Report how the resize of a volume is going, as `(needs the user's help, reason and message)`.

    `back` is a phrase for error messages that tells the user how to undo the resize, such as "set
    storage.size back to 10Gi".
    """
    has = f"Volume {claim.name} has {claim.capacity} of {wanted.size}"
    # Until the resizer has seen the present size, the claim's status is about an earlier one.
    tried = (claim.status.get("allocatedResources") or {}).get("storage", claim.request)
    is_current = parse_bytes(tried) == parse_bytes(wanted.size)
    conditions = {
        one["type"]: one
        for one in claim.status.get("conditions") or []
        if is_current and one["status"] == "True"
    }

    def is_late(condition: Object) -> bool:
        return age_s(condition.get("lastTransitionTime") or now, now) > RESIZE_S

    error: Object = next((conditions[kind] for kind in RESIZE_ERRORS if kind in conditions), {})
    said = error.get("message", "").rstrip(".")
    state = (claim.status.get("allocatedResourceStatuses") or {}).get("storage")
    if is_current and state in INFEASIBLE:
        message = f"{has}, and cannot grow: {said or state}. Choose a smaller size, or {back}."
        return True, Diagnosis("ResizeInfeasible", message)
    if error:
        message = f"{has}: {said}. Kubernetes tries again. Check the storage driver, or {back}."
        return is_late(error), Diagnosis("ResizeFailed", message)
    if (waits := conditions.get("FileSystemResizePending")) is not None:
        message = (
            f"{has}: its file system has not grown yet. Some drivers do that only when the pod"
            " starts; then restart the pods with `kubectl rollout restart statefulset`."
        )
        return is_late(waits), Diagnosis("FileSystemResizePending", message)
    return False, Diagnosis("Resizing", f"{has}; waiting for it to grow.")


def _remark(bound: Sequence[Claim], wanted: Storage) -> str:
    for claim in bound:
        if parse_bytes(claim.request) > parse_bytes(wanted.size):
            return (
                f"Volume {claim.name} has {claim.capacity} and still requests {claim.request},"
                " because Kubernetes does not take a request back. To get rid of it, replace the"
                f" volume with the annotation {names.REPLACE}={claim.ordinal}."
            )
    return ""


def _is_small(claim: Claim, wanted: Storage) -> bool:
    return bool(claim.capacity) and parse_bytes(claim.capacity) < parse_bytes(wanted.size)
