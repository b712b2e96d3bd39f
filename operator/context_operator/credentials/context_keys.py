"""Gives the keys of a cluster's ContextKeys first to its nodes, then to apps.

The key file is made from the resources that exist. So a deleted resource loses its key without a
finalizer, also if the operator was down at the time. A key's id is in the status before it is in
the file. Secrets of other owners are never changed.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from context_node.security.key_format import hashed
from context_operator.applier import suppress_missing
from context_operator.credentials.entries import Unusable, entries
from context_operator.kube_client import KubeClient, KubeError
from context_operator.planning import wording
from context_operator.planning.observed import age_s
from context_operator.planning.status import merged
from context_operator.planning.steps import Diagnosis
from context_operator.resources import context_key, identity, names
from context_operator.resources.context_key import API_KEY, CA_CERT, KIND, PREFIX, URL, ContextKey
from context_operator.resources.spec import Cluster, Object

READ_AGAIN_S = 30.0
"""Time after which a key's Secret is read again, in case someone has changed or deleted it."""

ACCEPTED = "AcceptedByAllNodes"
STALLS = ("InvalidSpec", "SecretConflict", "SecretRefused")
"""Reasons that only a person can solve."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """Where apps reach the cluster, and which nodes have the newest key file."""

    url: str
    trust: str
    """The authorities as PEM; empty without TLS."""
    late: Sequence[int]
    """The pods that may lack the file."""
    ready: Collection[int]
    """The pods that get requests."""


@dataclass(frozen=True, slots=True)
class _Issued:
    """A ContextKey during one reconcile."""

    key: ContextKey
    plain: str
    secret: Object | None
    """The Secret of its name, of any owner."""
    problem: Diagnosis | None
    was_accepted: bool
    """Whether all nodes have accepted its present lines."""


class ContextKeyKeeper:
    """Keeps the ContextKeys of one cluster. Each reconcile calls `lines`, then `publish`. Both
    raise `KubeError`. `now` returns RFC 3339."""

    def __init__(self, kube: KubeClient, now: Callable[[], str]) -> None:
        self._kube, self._now = kube, now
        self._issued: list[_Issued] = []
        self._secrets: dict[tuple[str, str], tuple[Object, str]] = {}
        """By a resource's uid and its Secret's name: the Secret, and when it was read."""

    @property
    def is_waiting(self) -> bool:
        """Whether `publish` needs to know which nodes have the newest key file."""
        return any(one.problem is None and not one.was_accepted for one in self._issued)

    async def lines(self, cluster: Cluster, operator_key: str, before: Sequence[str]) -> list[str]:
        """Their lines of the key file, which has the lines `before`. An invalid resource keeps the
        lines that it had."""
        meta, known = cluster.metadata, {identity.parse_line(one).id: one for one in before}
        keys = await list_keys(self._kube, meta.namespace, meta.name)
        cached, self._secrets, self._issued = self._secrets, {}, []
        found: list[str] = []
        for key in keys:
            key = await _write_status(self._kube, key, context_key.rotated(key, self._now()))
            secret = await self._read_secret(key, cached)
            problem, status = _conflict(cluster, key, secret), key.status
            held = "" if problem else _entries(secret).get(API_KEY, "")
            plain = context_key.plain(status.key_id, held, operator_key)
            previous = [one.key_id for one in status.previous_keys if one.key_id in known]
            hashes = {one: identity.parse_line(known[one]).hash for one in previous}
            hashes[status.key_id] = hashed(plain.split("_", 2)[2])
            try:
                lines = [context_key.line(key, *one) for one in hashes.items()]
            except ValueError as error:
                lines = [known[one] for one in hashes if one in known]
                stays = " The key keeps its previous rights." if lines else ""
                problem = Diagnosis("InvalidSpec", f"The spec is invalid: {error}.{stays}")
            was_accepted = _is_ready(key) and all(one in before for one in lines)
            self._issued.append(_Issued(key, plain, secret, problem, was_accepted))
            found += lines
        return found

    def forget(self) -> None:
        """In place of `lines`: the key file has none of them, so nothing is published."""
        self._issued = []

    async def publish(self, cluster: Cluster, delivery: Delivery) -> None:
        """Write the Secrets whose keys work on all nodes that get requests, and each status."""
        is_usable = bool(delivery.ready) and not set(delivery.ready) & set(delivery.late)
        for one in self._issued:
            key, state = one.key, one.problem
            is_held = _entries(one.secret).get(API_KEY) == one.plain
            if state is None and (is_usable or is_held or one.was_accepted):
                state = await self._write_secret(cluster, one, delivery)
                is_held = state is None
            status = key.status
            if state is None and is_held:
                previous = [
                    replace(old, replaced_at=old.replaced_at or self._now())
                    for old in status.previous_keys
                ]
                status = replace(status, secret_name=key.secret_name, previous_keys=previous)
            state = state or self._progress(replace(key, status=status), one.was_accepted, delivery)
            await _write_status(self._kube, key, _with_state(key, status, state, self._now()))

    def _progress(self, key: ContextKey, was_accepted: bool, delivery: Delivery) -> Diagnosis:
        if not was_accepted and not delivery.ready:
            cluster = key.spec.cluster_ref.name
            return Diagnosis("ClusterNotReady", f"No pod of {cluster} is ready; see its status.")
        if not was_accepted and delivery.late:
            late = wording.pods(delivery.late)
            return Diagnosis("NodesMissing", f"The key has not reached {late} yet.")
        sentence = f"All nodes accept the key in Secret {key.secret_name}."
        if previous := key.status.previous_keys:
            until = key.valid_until(previous[-1], self._now())
            sentence += f" Restart its apps: the previous key ends at {until:%Y-%m-%dT%H:%M:%SZ}."
        return Diagnosis(ACCEPTED, sentence)

    async def _read_secret(
        self, key: ContextKey, cached: dict[tuple[str, str], tuple[Object, str]]
    ) -> Object | None:
        at = key.metadata.uid, key.secret_name
        if at in cached and age_s(cached[at][1], self._now()) < READ_AGAIN_S:
            self._secrets[at] = cached[at]
            return cached[at][0]
        secret = await self._kube.get("Secret", key.metadata.namespace, key.secret_name)
        if secret is not None and _owns(key, secret):
            self._secrets[at] = secret, self._now()
        return secret

    async def _write_secret(
        self, cluster: Cluster, one: _Issued, delivery: Delivery
    ) -> Diagnosis | None:
        """Returns why the Secret was not written."""
        key, held = one.key, _entries(one.secret)
        wanted = {
            URL: delivery.url,
            API_KEY: one.plain,
            PREFIX: key.spec.prefix,
            CA_CERT: delivery.trust,
        }
        if all(held.get(name, "") == text for name, text in wanted.items()):
            return None
        self._secrets.pop((key.metadata.uid, key.secret_name), None)
        given = {name: text for name, text in wanted.items() if text}
        changed = Diagnosis("SecretChanged", f"Secret {key.secret_name} was changed a moment ago.")
        try:
            if one.secret is None:
                secret = context_key.secret(cluster, key, given)
                return None if await self._kube.create(secret) else changed
            body = {
                # Kubernetes refuses the patch if the name now belongs to another Secret.
                "metadata": {"uid": one.secret["metadata"]["uid"]},
                "data": dict.fromkeys(wanted.keys() - given.keys()),
                "stringData": given,
            }
            await self._kube.patch("Secret", key.metadata.namespace, key.secret_name, body)
        except KubeError as problem:
            if problem.status in (404, 409):
                return changed
            if problem.status not in (400, 403, 422):
                raise
            return Diagnosis("SecretRefused", f"Kubernetes refused the Secret: {problem}")
        return None


async def list_keys(kube: KubeClient, namespace: str | None, cluster: str = "") -> list[ContextKey]:
    """The ContextKeys of a cluster, or of all. Raises `KubeError`."""
    found: list[Object] = []
    with suppress_missing():  # the CRD is not installed
        found = await kube.list(KIND, namespace)
    return [
        msgspec.convert(one, ContextKey)
        for one in found
        if cluster in ("", one["spec"]["clusterRef"]["name"])
        and "deletionTimestamp" not in one["metadata"]
    ]


async def report_orphans(
    kube: KubeClient, namespace: str | None, clusters: Collection[tuple[str, str]], now: str
) -> None:
    """Report in the status of keys that their cluster is not among `clusters`, which are pairs of
    namespace and name. Raises `KubeError`."""
    for key in await list_keys(kube, namespace):
        home, cluster = key.metadata.namespace, key.spec.cluster_ref.name
        if (home, cluster) not in clusters:
            sentence = f"There is no ContextCluster {cluster} in namespace {home}."
            state = Diagnosis("ClusterNotFound", sentence)
            await _write_status(kube, key, _with_state(key, key.status, state, now))


async def report_delay(kube: KubeClient, cluster: Cluster, now: str) -> None:
    """Report in the status of new and changed keys that their cluster takes no changes. Raises
    `KubeError`."""
    meta = cluster.metadata
    why = "is paused" if cluster.spec.paused else "takes no keys now; see its status"
    state = Diagnosis("ClusterNotReady", f"ContextCluster {meta.name} {why}.")
    for key in await list_keys(kube, meta.namespace, meta.name):
        if not _is_ready(key):
            await _write_status(kube, key, _with_state(key, key.status, state, now))


def _conflict(cluster: Cluster, key: ContextKey, secret: Object | None) -> Diagnosis | None:
    """Why the key cannot have the Secret of its name."""
    name = key.secret_name
    if secret is not None and _owns(key, secret):
        return None
    if name in names.cluster_secrets(cluster):
        sentence = f"The cluster needs the name {name} for a Secret; set another spec.secretName."
        return Diagnosis("SecretConflict", sentence)
    if secret is None:
        return None
    owners = secret["metadata"].get("ownerReferences") or []
    if any((one["kind"], one["name"]) == (KIND, key.metadata.name) for one in owners):
        sentence = (
            f"Secret {name} belongs to a deleted key of the same name; waiting until it is gone."
        )
        return Diagnosis("SecretOfDeletedKey", sentence)
    return Diagnosis(
        "SecretConflict",
        f"Secret {name} already exists and does not belong to this key: delete it, or set another"
        " spec.secretName.",
    )


def _owns(key: ContextKey, secret: Object) -> bool:
    owners = secret["metadata"].get("ownerReferences") or []
    return any(one["uid"] == key.metadata.uid for one in owners)


def _entries(secret: Object | None) -> dict[str, str]:
    with suppress(Unusable):
        return entries(secret)
    return {}


def _is_ready(key: ContextKey) -> bool:
    return any(
        (one["type"], one["status"], one.get("observedGeneration"))
        == ("Ready", "True", key.metadata.generation)
        for one in key.status.conditions
    )


def _with_state(
    key: ContextKey, status: context_key.KeyStatus, state: Diagnosis, now: str
) -> context_key.KeyStatus:
    generation, is_stalled = key.metadata.generation, state.reason in STALLS
    found = [
        ("Ready", state.reason == ACCEPTED, *state),
        ("Stalled", is_stalled, *(state if is_stalled else ("AsExpected", ""))),
    ]
    conditions = merged(status.conditions, found, generation, now)
    return replace(status, observed_generation=generation, conditions=conditions)


async def _write_status(
    kube: KubeClient, key: ContextKey, status: context_key.KeyStatus
) -> ContextKey:
    """Returns the resource with this status."""
    if status != key.status:
        meta, body = key.metadata, {"status": msgspec.to_builtins(status)}
        with suppress_missing():
            await kube.patch(KIND, meta.namespace, meta.name, body, "status")
    return replace(key, status=status)
