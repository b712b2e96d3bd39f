"""The ContextKey resource, with which an app requests an API key, and the functions that generate
and rotate that key and build the app's Secret.

A generated key is derived from its id and the operator's own key. So the nodes can get it before it
is stored in any Secret, and no app starts with a key that does not work yet.

Restoring a namespace from a backup loses the resource's status, so the Secret holds a copy
(`Record`). To prevent forgery, the copy is trusted only if the resource is annotated with its hash.
"""

import hashlib
import hmac
import json
from datetime import UTC, datetime, timedelta
from typing import Annotated

import msgspec
from msgspec.structs import replace

from context_node.base.durations import parse_duration_s
from context_node.base.security.key_format import UNKNOWN_TIME, Scope, StoredKey, hashed, plain_key
from context_operator.resources import identity, names
from context_operator.resources.spec import (
    GROUP,
    VERSION,
    Cluster,
    Meta,
    NameRef,
    Object,
    parse_bytes,
)

KIND = "ContextKey"
URL, API_KEY = "CONTEXTSTORE_URL", "CONTEXTSTORE_API_KEY"
PREFIX, CA_CERT = "CONTEXTSTORE_PREFIX", "CONTEXTSTORE_CA_CERT"
"""The entry names in a ContextKey's Secret. They match the environment variables that the clients
read."""


class KeyLimits(msgspec.Struct, frozen=True, rename="camel"):
    requests_per_second: float | None = None
    storage: int | str | None = None


class KeySecretRef(msgspec.Struct, frozen=True):
    name: str
    key: str = identity.API_KEY_ENTRY


class KeySpec(msgspec.Struct, frozen=True, rename="camel"):
    """The `spec` of a ContextKey resource: the permissions and limits of the API key that an app
    requests, and the Secret to put it in."""

    cluster_ref: NameRef
    scopes: tuple[Scope, ...] = (Scope.READ, Scope.WRITE)
    prefix: str = ""
    limits: KeyLimits = KeyLimits()
    secret_name: str = ""
    key_secret_ref: KeySecretRef | None = None
    rotation: int = 0
    grace_period: str = "1h"


class PreviousKey(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    key_id: str
    replaced_at: str = ""
    """When a newer key replaced this one in the Secret (RFC 3339). Empty until then."""


class KeyStatus(msgspec.Struct, frozen=True, rename="camel"):
    """The `status` of a ContextKey resource. It records the id of the app's current API key, and
    the replaced keys that are still valid."""

    uid: str = ""
    """The uid of the ContextKey that this status was written for."""
    observed_generation: int = -1
    secret_name: str = ""
    key_id: str = ""
    rotation: int = 0
    previous_keys: list[PreviousKey] = []
    conditions: list[Object] = []

    @property
    def key_ids(self) -> list[str]:
        """The ids of the valid keys, the newest last."""
        return [*(one.key_id for one in self.previous_keys), self.key_id] if self.key_id else []


KeyId = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9-]{1,64}\Z")]
Hash = Annotated[str, msgspec.Meta(pattern=rf"\A{identity.HASH.pattern}\Z")]
UnixSeconds = Annotated[int, msgspec.Meta(ge=0, le=2**35)]


class Record(msgspec.Struct, frozen=True):
    """The part of a ContextKey's status that is copied to its Secret, so that it survives a restore
    of the namespace."""

    name: str
    cluster: str
    rotation: int
    previous: dict[KeyId, tuple[Hash, UnixSeconds]]
    """The app's earlier API keys that stay valid for a while after a rotation. Maps each key's id
    to its hash and the time when it was replaced."""


class ContextKey(msgspec.Struct, frozen=True):
    """A ContextKey resource, which asks the operator for an app's API key."""

    metadata: Meta
    spec: KeySpec
    status: KeyStatus = msgspec.field(default_factory=KeyStatus)

    @property
    def secret_name(self) -> str:
        return self.spec.secret_name or self.metadata.name

    @property
    def stem(self) -> str:
        """The prefix of the key ids generated for this resource. It depends on the uid, so a
        recreated resource gets different ids."""
        return f"{identity.CONTEXT_KEY_ID}-{identity.short_hash(self.metadata.uid)}-"

    def valid_until(self, previous: PreviousKey, now: str) -> datetime:
        """Return when an API key that was rotated out stops working: `spec.gracePeriod` after the
        app's Secret got the new key. If the Secret does not have the new key yet, the period is
        counted from `now`."""
        grace = timedelta(seconds=parse_duration_s(self.spec.grace_period))
        return datetime.fromisoformat(previous.replaced_at or now) + grace


def rotated(key: ContextKey, given: str, now: str) -> KeyStatus:
    """Return a ContextKey's status after applying any requested rotation and dropping expired keys.
    `given` is the user's key from `keySecretRef`, or an empty string."""
    status, spec = key.status, key.spec
    key_id = id_and_hash(given)[0] or status.key_id
    is_current = identity.is_generated(key_id) and status.rotation >= spec.rotation
    if spec.key_secret_ref is None and not is_current:
        # The generation only grows, so the id of a revoked key is never used again.
        key_id = f"{key.stem}{key.metadata.generation}"
    previous = [
        one
        for one in (*status.previous_keys, PreviousKey(status.key_id))
        if one.key_id not in ("", key_id)
        and datetime.fromisoformat(now) < key.valid_until(one, now)
    ]
    rotation = max(status.rotation, spec.rotation)  # Flux removes a number that kubectl has set.
    return replace(status, key_id=key_id, rotation=rotation, previous_keys=previous)


def id_and_hash(plain: str) -> tuple[str, str]:
    """Return an API key's id and the hash of its secret, or two empty strings if the key is
    malformed."""
    match = identity.KEY.fullmatch(plain)
    return ("", "") if match is None else (match[1], hashed(match[2]))


def plain(key_id: str, known_hash: str, held: str, operator_key: str) -> str:
    """Return the plaintext of the API key `key_id`. This is `held`, the key in the app's Secret, if
    that matches the id and `known_hash`. Otherwise a generated key is derived again from
    `operator_key`, and a user-supplied key gives an empty string."""
    # Preferring the stored key keeps it valid even after the operator's key has changed.
    if key_id and id_and_hash(held) == (key_id, known_hash):
        return held
    if not identity.is_generated(key_id):
        return ""
    return plain_key(key_id, hmac.new(operator_key.encode(), key_id.encode(), "sha256").hexdigest())


def record(key: ContextKey, hashes: dict[str, str]) -> Record:
    """Build the copy of a ContextKey's status that is stored on its Secret. All previous keys must
    have `replaced_at` set. `hashes` maps key ids to hashes."""
    previous = {
        one.key_id: (hashes[one.key_id], int(datetime.fromisoformat(one.replaced_at).timestamp()))
        for one in key.status.previous_keys
        if one.key_id in hashes
    }
    return Record(key.metadata.name, key.spec.cluster_ref.name, key.status.rotation, previous)


def read_record(key: ContextKey, found: Object) -> Record | None:
    """Read the copy of a ContextKey's status from a Secret. Returns None if it is invalid, or
    belongs to another key or cluster."""
    text = (found["metadata"].get("annotations") or {}).get(names.KEY_RECORD, "")
    try:
        kept = msgspec.json.decode(text, type=Record)
    except msgspec.DecodeError:
        return None
    is_named = (kept.name, kept.cluster) == (key.metadata.name, key.spec.cluster_ref.name)
    return kept if is_named else None


def secret_hash(kept: Record, held: str) -> str:
    """Hash the API key (`held`) and its rotation history (`kept`) in an app's Secret. The
    ContextKey stores this hash, to recognize its own Secret after the namespace is restored from a
    backup."""
    return hashlib.sha256(msgspec.json.encode((kept, held))).hexdigest()


def recovered(status: KeyStatus, kept: Record, held: str) -> KeyStatus:
    """Rebuild a ContextKey's status after a restore of the namespace has lost it. The app's Secret
    supplies the current API key (`held`) and its rotation history (`kept`)."""
    previous = [
        PreviousKey(key_id, f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%SZ}")
        for key_id, (_, at_s) in kept.previous.items()
    ]
    key_id = id_and_hash(held)[0]
    return replace(status, key_id=key_id, rotation=kept.rotation, previous_keys=previous)


def line(key: ContextKey, key_id: str, key_hash: str) -> str:
    """Build the JSON line that makes the nodes accept an API key, with the permissions and limits
    in the ContextKey's spec. Raises `ValueError` if those are invalid."""
    storage = key.spec.limits.storage
    stored = StoredKey(
        key_id,
        key.metadata.name[:128],
        key.spec.scopes,
        key_hash,
        UNKNOWN_TIME,
        prefix=key.spec.prefix,
        requests_per_second=key.spec.limits.requests_per_second,
        storage_bytes=None if storage is None else parse_bytes(str(storage)),
    )
    return json.dumps(msgspec.to_builtins(stored))


def secret(cluster: Cluster, key: ContextKey, kept: Record, entries: dict[str, str]) -> Object:
    """Build the Secret from which apps read their API key. Kubernetes deletes it with the
    ContextKey."""
    meta = key.metadata
    owner = {"apiVersion": f"{GROUP}/{VERSION}", "kind": KIND, "name": meta.name, "uid": meta.uid}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {
            "name": key.secret_name,
            "namespace": meta.namespace,
            # Without the cluster's labels, so that no cluster takes it for one of its own.
            **names.inherit(
                cluster,
                {"app.kubernetes.io/managed-by": names.MANAGER},
                {names.KEY_RECORD: msgspec.json.encode(kept).decode()},
            ),
            "ownerReferences": [{**owner, "controller": True}],
        },
        "stringData": entries,
    }
