"""A ContextKey: its types, its rotation, its line of the nodes' key file, and its Secret.

A generated key's secret is derived from the operator's key and the key's id. So the nodes can get a
key before any Secret has it, and no app starts with a key that does not work yet.

A restore of the namespace loses the status, so the Secret has a `Record` of it. Anyone who may
create Secrets could forge one. So a record counts only if the resource has its `secret_hash`.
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
    """`spec` of a ContextKey."""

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
    """`status` of a ContextKey. It is the record of which keys are valid."""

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
    """The replaced keys, each with the start of its grace period."""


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
        """Return when a replaced key expires. A grace period that has not begun yet is counted from
        `now`."""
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
    """Return the plaintext API key with this id, or an empty string if only the user has it. `held`
    is the key now in the Secret. It is kept if it matches `known_hash`, even after the operator's
    key has changed."""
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
    """Hash a Secret's status record and API key, so that the Secret can be recognized after a
    restore."""
    return hashlib.sha256(msgspec.json.encode((kept, held))).hexdigest()


def recovered(status: KeyStatus, kept: Record, held: str) -> KeyStatus:
    """Rebuild a ContextKey's status from the record `kept` and the API key `held` in its Secret."""
    previous = [
        PreviousKey(key_id, f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%SZ}")
        for key_id, (_, at_s) in kept.previous.items()
    ]
    key_id = id_and_hash(held)[0]
    return replace(status, key_id=key_id, rotation=kept.rotation, previous_keys=previous)


def line(key: ContextKey, key_id: str, key_hash: str) -> str:
    """Build a line of the nodes' key file with a ContextKey's permissions and limits. Raises
    `ValueError` if they are invalid."""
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
