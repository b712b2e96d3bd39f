"""Issues API keys to apps. An app requests a key with a ContextKey resource, and receives it in a
Secret. Deleting the ContextKey revokes the key, even if the operator is down at the time, because
it later rebuilds the nodes' list of keys from the ContextKeys that exist.

The operator first records the key's id in the ContextKey's status, then sends the key to the nodes,
and finally writes the Secret.

A Secret that belongs to someone else is never changed. An ownerless one, such as a Secret restored
from a backup, is adopted only if it matches a hash saved on the ContextKey.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from context_operator.actions import recreation
from context_operator.actions.applier import suppress_missing
from context_operator.actions.key_resources import list_keys
from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.credentials.entries import Unusable, entries
from context_operator.planning import wording
from context_operator.planning.observed import age_s
from context_operator.planning.status import is_long_unready, merged
from context_operator.planning.steps import CLUSTER_NOT_FOUND, Diagnosis
from context_operator.resources import context_key, identity, names
from context_operator.resources.context_key import API_KEY, CA_CERT, KIND, PREFIX, URL, ContextKey
from context_operator.resources.spec import Cluster, Object

READ_AGAIN_S = 30.0
"""How long the operator caches a Secret with an app's API key, before it checks whether someone has
changed or deleted the Secret."""

ACCEPTED = "AcceptedByAllNodes"
FILE_BYTES_MAX = 768 * 1024
"""The size of the nodes' key file from which no further ContextKey gets a key. A Secret holds
1 MiB, and the rest is for rotations. If it overflowed, no key could be revoked."""
TOO_MANY = "TooManyKeys"

STALLS = ("InvalidSpec", "SecretConflict", "SecretRefused", "KeyInvalid", "KeyIdRefused", TOO_MANY)
"""The reason codes for errors that block an app's API key until the user fixes them. Any of them
immediately marks the ContextKey resource as `Stalled`."""
KEY_MISSING = "KeySecretMissing"
"""The reason code reported when the user has named a Secret to take an API key from, but the Secret
is missing. It counts as an error only after a delay, because another controller may be about to
create the Secret."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """What the operator needs to know before it gives an app a new API key: how to connect to the
    cluster, and whether all pods have loaded the key."""

    url: str
    trust: str
    """The CA certificates that apps should trust, as PEM. Empty without TLS."""
    late: Sequence[int]
    """The pods that may not have loaded the newest API keys yet, by StatefulSet index."""
    ready: Collection[int]
    """The pods that are ready to receive requests, by StatefulSet index."""


@dataclass(frozen=True, slots=True)
class _Issued:
    """The operator's working state for one ContextKey resource: the API key to put in the app's
    Secret, and any problem that prevents this."""

    key: ContextKey
    problem: Diagnosis | None
    """Why the API key cannot be written to the app's Secret, or None if it can."""
    source_problem: Diagnosis | None = None
    """Why the API key that the user supplied in `spec.keySecretRef` cannot be used, or None. The
    app keeps its previous key meanwhile."""
    plain: str = ""
    secret: Object | None = None
    """The Kubernetes Secret to write the app's API key to, or None if it does not exist yet. It
    might belong to someone else, so check its owner before writing."""
    hashes: dict[str, str] = field(default_factory=dict)
    """The hashes of all API keys that the app may use, by key id. After a rotation, these include
    old keys that have not expired yet."""
    lines: Sequence[str] = ()
    was_accepted: bool = False
    """Whether all nodes are already known to accept this API key with its current permissions."""


class ContextKeyKeeper:
    """Issues an API key for each of a cluster's ContextKey resources.

    On each reconcile, call `lines` to get the entries for the nodes' API key file. Then call
    `publish` to make the keys available to apps. Both raise `KubeError`. `now` returns the current
    time as an RFC 3339 string.
    """

    def __init__(self, kube: KubeClient, now: Callable[[], str]) -> None:
        self._kube, self._now = kube, now
        self._issued: list[_Issued] = []
        self._secrets: dict[tuple[str, str], tuple[Object, str]] = {}
        """Recently read Secrets with apps' API keys, cached to save requests. Maps `(ContextKey
        uid, Secret name)` to `(Secret, time read)`."""
        self._holders: dict[str, str] = {}
        """Maps the id of each API key in use to the name of the ContextKey resource that owns it.
        The name is empty for a key that comes from no such resource."""

    @property
    def is_waiting(self) -> bool:
        """Whether some app's new or changed API key has not yet been confirmed to work on all
        nodes."""
        return any(one.problem is None and not one.was_accepted for one in self._issued)

    async def lines(
        self, cluster: Cluster, operator_key: str, before: Mapping[str, str], others: Sequence[str]
    ) -> list[str]:
        """Prepare the API keys that apps have requested with ContextKey resources. Returns one line
        per key, for the file from which the nodes load their keys. A resource with an invalid spec
        keeps its current keys.

        Args:
            before: The previous lines for these keys, by key id.
            others: The lines for all other client keys, whose ids must not be reused.
        """
        keys = await list_keys(self._kube, cluster.metadata.namespace, cluster.metadata.name)
        self._issued, now = [], self._now()
        self._secrets = {
            at: one for at, one in self._secrets.items() if age_s(one[1], now) < READ_AGAIN_S
        }
        self._holders = {one: key.metadata.name for key in keys for one in key.status.key_ids}
        self._holders |= {identity.parse_line(line).id: "" for line in others}
        # After a restore, a contested id goes to the resource that has had a key.
        keys.sort(key=lambda one: (not _has_hash(one), not one.status.key_id))
        size = sum(map(len, others))
        for key in keys:
            if size >= FILE_BYTES_MAX and not key.status.key_id:
                message = "The cluster has all the keys that its Secret holds; delete some."
                self._issued.append(_Issued(key, Diagnosis(TOO_MANY, message)))
                continue
            self._issued.append(issued := await self._issue(cluster, key, operator_key, before))
            size += sum(map(len, issued.lines))
            self._holders |= dict.fromkeys(issued.hashes, key.metadata.name)
        self._issued.sort(key=lambda one: one.key.metadata.name)
        return [line for one in self._issued for line in one.lines]

    def forget(self) -> None:
        """Discard any API keys that are waiting to be handed to apps. Used while a backup is being
        restored, when apps must not have access."""
        self._issued = []

    async def publish(self, cluster: Cluster, delivery: Delivery) -> None:
        """Hand each app its API key by writing it to the app's Secret, once all ready nodes accept
        the key. Also updates the status of every ContextKey resource."""
        is_usable = bool(delivery.ready) and not set(delivery.ready) & set(delivery.late)
        for one in self._issued:
            key, state, now = one.key, one.problem, self._now()
            is_held = _entries(one.secret).get(API_KEY) == one.plain
            if state is None and (is_usable or is_held or one.was_accepted):
                # An old key's grace period starts only now, when apps can read the new key.
                previous = [
                    replace(old, replaced_at=old.replaced_at or now)
                    for old in key.status.previous_keys
                ]
                status = replace(key.status, secret_name=key.secret_name, previous_keys=previous)
                record = context_key.record(replace(key, status=status), one.hashes)
                if (state := await self._write_secret(cluster, one, record, delivery)) is None:
                    key = replace(key, status=status)
                    state = await self._annotate(key, context_key.secret_hash(record, one.plain))
            state = state or one.source_problem or self._progress(key, one.was_accepted, delivery)
            await _write_status(self._kube, one.key, _with_state(key, key.status, state, now))

    async def _issue(
        self, cluster: Cluster, key: ContextKey, operator_key: str, before: Mapping[str, str]
    ) -> _Issued:
        """Create, reuse or rotate the API key that a ContextKey resource asks for, and update the
        resource's status.

        Nodes read their API keys from a file with one line per key. `before` holds the existing
        lines, by key id. The result includes the API key and its new lines.
        """
        secret, now = await self._read_secret(key, key.secret_name), self._now()
        # A hash without a status means a restored resource, whose Secret may still be on its way.
        is_copy = _has_hash(key) and not key.status.key_id
        if secret is None and is_copy and recreation.is_recent(key.metadata, now):
            message = recreation.waiting_for(f"Secret {key.secret_name}", names.SECRET_HASH)
            return _Issued(key, Diagnosis("SecretAwaited", message))
        problem = _conflict(cluster, key, secret)
        held = "" if problem else _entries(secret).get(API_KEY, "")
        status, published = _published(key, None if problem else secret, held)
        given, source_problem = await self._given(key, published)
        status = context_key.rotated(replace(key, status=status), given, now)
        key = await _write_status(self._kube, key, status)

        ids = [one for one in status.key_ids if self._is_free(key, one)]
        known = {one: identity.parse_line(before[one]).hash for one in ids if one in before}
        known |= published
        key_id = status.key_id
        plain = given or context_key.plain(key_id, known.get(key_id, ""), held, operator_key)
        known |= [context_key.id_and_hash(plain)]
        hashes = {one: known[one] for one in ids if one in known}
        if not plain or key_id not in hashes:
            problem = problem or source_problem or _refused_id(key_id)
        try:
            lines = [context_key.line(key, *one) for one in hashes.items()]
        except ValueError as error:
            # An invalid spec leaves the resource's existing keys and permissions as they are.
            lines = [before[one] for one in hashes if one in before]
            stays = " The key keeps its previous rights." if lines else ""
            problem = Diagnosis("InvalidSpec", f"The spec is invalid: {error}.{stays}")
        # A new key of `keySecretRef` comes without a new generation, so `Ready` may be outdated.
        is_same = held in ("", plain) and lines == [before.get(one) for one in hashes]
        was_accepted = _is_ready(key) and is_same
        return _Issued(key, problem, source_problem, plain, secret, hashes, lines, was_accepted)

    async def _given(
        self, key: ContextKey, published: Mapping[str, str]
    ) -> tuple[str, Diagnosis | None]:
        """Read a user-supplied API key from the Secret named in `spec.keySecretRef`.

        Returns `(API key, None)`, or `("", problem)` if the key is unusable. `published` maps the
        ids of existing keys to their hashes, so that a different key with the same id can be
        refused.
        """
        if (ref := key.spec.key_secret_ref) is None:
            return "", None
        found = await self._read_secret(key, ref.name)
        given = _entries(found).get(ref.key, "").strip()
        key_id, key_hash = context_key.id_and_hash(given)
        if found is None or not _is_offered(found):
            problem = Diagnosis(
                KEY_MISSING,
                f"Secret {ref.name} of spec.keySecretRef does not exist or lacks the label"
                f' {names.FOR_KEYS}: "true", which allows ContextKeys to use it.',
            )
        elif not key_id:
            problem = Diagnosis(
                "KeyInvalid",
                f"Secret {ref.name} needs an entry {ref.key} of the form cs_ID_SECRET, with 22 to"
                " 128 letters, digits, - or _ as the secret.",
            )
        elif (
            identity.is_generated(key_id)
            or not self._is_free(key, key_id)
            or published.get(key_id, key_hash) != key_hash
        ):
            problem = _refused_id(key_id)
        else:
            return given, None
        # Drop the cached Secret, so that the next reconcile sees the user's correction.
        self._secrets.pop((key.metadata.uid, ref.name), None)
        stays = " The previous key stays in use." if key.status.key_id else ""
        return "", Diagnosis(problem.reason, problem.message + stays)

    def _is_free(self, key: ContextKey, key_id: str) -> bool:
        """Return whether a ContextKey may give its API key this id: the id is neither reserved nor
        taken by another key. A duplicate would make the nodes reject their whole list of keys."""
        name = key.metadata.name
        return self._holders.get(key_id, name) == name and not identity.is_reserved(key_id)

    def _progress(self, key: ContextKey, was_accepted: bool, delivery: Delivery) -> Diagnosis:
        if not was_accepted and not delivery.ready:
            cluster = key.spec.cluster_ref.name
            return Diagnosis("ClusterNotReady", f"No pod of {cluster} is ready; see its status.")
        if not was_accepted and delivery.late:
            late = wording.pods(delivery.late)
            return Diagnosis("NodesMissing", f"The key has not reached {late} yet.")
        message = f"All nodes accept the key in Secret {key.secret_name}."
        if previous := key.status.previous_keys:
            until = key.valid_until(previous[-1], self._now())
            message += f" Restart its apps: the previous key ends at {until:%Y-%m-%dT%H:%M:%SZ}."
        if key.spec.rotation < key.status.rotation:
            message += f" To replace it, set spec.rotation above {key.status.rotation}."
        return Diagnosis(ACCEPTED, message)

    async def _read_secret(self, key: ContextKey, name: str) -> Object | None:
        if (at := (key.metadata.uid, name)) in self._secrets:
            return self._secrets[at][0]
        secret = await self._kube.get("Secret", key.metadata.namespace, name)
        if secret is not None and (_owns(key, secret) or _is_offered(secret)):
            self._secrets[at] = secret, self._now()
        return secret

    async def _write_secret(
        self, cluster: Cluster, one: _Issued, record: context_key.Record, delivery: Delivery
    ) -> Diagnosis | None:
        """Create or update the Secret from which an app reads its API key. Returns what went wrong,
        or None on success.

        Args:
            one: The API key, and its existing Secret if there is one.
            record: The key's rotation history, which is saved in the Secret too.
            delivery: The cluster's URL and CA certificates.
        """
        key, held = one.key, _entries(one.secret)
        wanted = {
            URL: delivery.url,
            API_KEY: one.plain,
            PREFIX: key.spec.prefix,
            CA_CERT: delivery.trust,
        }
        if (
            one.secret is not None
            and _owns(key, one.secret)
            and context_key.read_record(key, one.secret) == record
            and all(held.get(name, "") == text for name, text in wanted.items())
        ):
            return None
        self._secrets.pop((key.metadata.uid, key.secret_name), None)
        given = {name: text for name, text in wanted.items() if text}
        made = context_key.secret(cluster, key, record, given)
        changed = Diagnosis("SecretChanged", f"Secret {key.secret_name} was changed a moment ago.")
        try:
            if one.secret is None:
                return None if await self._kube.create(made) else changed
            body = {
                # Kubernetes refuses the patch if the name now belongs to another Secret.
                "metadata": {**made["metadata"], "uid": one.secret["metadata"]["uid"]},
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

    async def _annotate(self, key: ContextKey, secret_hash: str) -> Diagnosis | None:
        """Annotate a ContextKey resource with a hash of the Secret that holds its API key.

        This lets the operator recognize the Secret after both are restored from a backup. Returns
        the problem if Kubernetes refuses, and otherwise None.
        """
        meta = key.metadata
        if meta.annotations.get(names.SECRET_HASH) != secret_hash:
            body = {"metadata": {"uid": meta.uid, "annotations": {names.SECRET_HASH: secret_hash}}}
            try:
                await self._kube.patch(KIND, meta.namespace, meta.name, body)
            except KubeError as problem:
                if problem.is_permanent:
                    message = f"Kubernetes refused the annotation {names.SECRET_HASH}: {problem}"
                    return Diagnosis("SecretRefused", message)
                if problem.status not in (404, 409):
                    raise
        return None


async def report_orphans(
    kube: KubeClient, namespace: str | None, clusters: Collection[tuple[str, str]], now: str
) -> None:
    """Report `ClusterNotFound` on each ContextKey whose cluster does not exist. `clusters` holds
    the namespace and name of each existing cluster. Raises `KubeError`."""
    for key in await list_keys(kube, namespace):
        home, cluster = key.metadata.namespace, key.spec.cluster_ref.name
        if (home, cluster) not in clusters:
            message = f"There is no ContextCluster {cluster} in namespace {home}."
            state = Diagnosis(CLUSTER_NOT_FOUND, message)
            await _write_status(kube, key, _with_state(key, key.status, state, now))


async def report_delay(kube: KubeClient, cluster: Cluster, now: str) -> None:
    """Explain in the status of each unready ContextKey that its API key is delayed, because the
    cluster is paused or not ready. Raises `KubeError`."""
    meta = cluster.metadata
    why = "is paused" if cluster.spec.paused else "cannot accept keys now; see its status"
    state = Diagnosis("ClusterNotReady", f"ContextCluster {meta.name} {why}.")
    for key in await list_keys(kube, meta.namespace, meta.name):
        if not _is_ready(key):
            await _write_status(kube, key, _with_state(key, key.status, state, now))


def _conflict(cluster: Cluster, key: ContextKey, secret: Object | None) -> Diagnosis | None:
    """Check whether an app's API key may be written to the Secret that the app has asked for.
    Returns None if so, and otherwise the problem, such as that the Secret belongs to someone
    else."""
    name, ref = key.secret_name, key.spec.key_secret_ref
    if ref is not None and ref.name == name:
        message = f"Secret {name} is used by spec.keySecretRef; set another spec.secretName."
        return Diagnosis("SecretConflict", message)
    if secret is not None and _owns(key, secret):
        return None
    if name in names.cluster_secrets(cluster):
        message = f"The cluster needs the name {name} for a Secret; set another spec.secretName."
        return Diagnosis("SecretConflict", message)
    if secret is None:
        return None
    owners = secret["metadata"].get("ownerReferences") or []
    if not owners and (record := context_key.read_record(key, secret)) is not None:
        secret_hash = context_key.secret_hash(record, _entries(secret).get(API_KEY, ""))
        if key.metadata.annotations.get(names.SECRET_HASH) == secret_hash:
            return None
        return Diagnosis(
            "SecretConflict",
            f"Secret {name} was not saved together with this resource. Delete it to get a new key."
            " If you have restored it yourself, keep its key with: kubectl annotate --overwrite"
            f" ctxk {key.metadata.name} {names.SECRET_HASH}={secret_hash}",
        )
    if any((one["kind"], one["name"]) == (KIND, key.metadata.name) for one in owners):
        message = (
            f"Secret {name} belongs to a deleted key of the same name; waiting until it is gone."
        )
        return Diagnosis("SecretOfDeletedKey", message)
    return Diagnosis(
        "SecretConflict",
        f"Secret {name} already exists and does not belong to this key: delete it, or set another"
        " spec.secretName.",
    )


def _published(
    key: ContextKey, secret: Object | None, held: str
) -> tuple[context_key.KeyStatus, dict[str, str]]:
    """Find out which API keys an app has been given, by reading its Secret. `held` is the plaintext
    key in that Secret.

    Returns a pair:

    - the status of the ContextKey resource `key`, rebuilt from the Secret if it was lost;
    - `{key id: key hash}` for the app's current and previous keys. This is empty if the
      Secret is missing or was not written by the operator.
    """
    status, trusted = key.status, key.metadata.annotations.get(names.SECRET_HASH)
    if secret is None or (record := context_key.read_record(key, secret)) is None:
        return status, {}
    # Anyone who may create Secrets could forge a record, so it must match the resource's hash.
    if context_key.secret_hash(record, held) != trusted:
        return status, {}
    # A restore of the namespace loses the status and the Secret's owner, so the status is rebuilt
    # from the Secret.
    if not status.key_id or not _owns(key, secret):
        status = context_key.recovered(status, record, held)
    hashes = {key_id: key_hash for key_id, (key_hash, _) in record.previous.items()}
    return status, hashes | dict([context_key.id_and_hash(held)])


def _refused_id(key_id: str) -> Diagnosis:
    return Diagnosis(
        "KeyIdRefused",
        f"The key id {key_id} is reserved or belongs to another key. Each key needs an id of its"
        " own, also one that replaces another; the id is the part between the underscores.",
    )


def _is_offered(secret: Object) -> bool:
    return (secret["metadata"].get("labels") or {}).get(names.FOR_KEYS) == "true"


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


def _has_hash(key: ContextKey) -> bool:
    return names.SECRET_HASH in key.metadata.annotations


def _with_state(
    key: ContextKey, status: context_key.KeyStatus, state: Diagnosis, now: str
) -> context_key.KeyStatus:
    generation, is_stalled = key.metadata.generation, state.reason in STALLS
    if state.reason in (KEY_MISSING, CLUSTER_NOT_FOUND):
        is_stalled = is_long_unready(status.conditions, now)
    found = [
        ("Ready", state.reason == ACCEPTED, *state),
        ("Stalled", is_stalled, *(state if is_stalled else ("AsExpected", ""))),
    ]
    conditions = merged(status.conditions, found, generation, now)
    return replace(status, observed_generation=generation, conditions=conditions)


async def _write_status(
    kube: KubeClient, key: ContextKey, status: context_key.KeyStatus
) -> ContextKey:
    """Write a ContextKey's status if it has changed, and return the updated resource."""
    if status != key.status:
        meta, body = key.metadata, {"status": msgspec.to_builtins(status)}
        with suppress_missing():
            await kube.patch(KIND, meta.namespace, meta.name, body, "status")
    return replace(key, status=status)
