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
"""The entries of the Secret. The clients read the variables of these names."""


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
    """When the Secret got a newer key (RFC 3339); empty until then."""


class KeyStatus(msgspec.Struct, frozen=True, rename="camel"):
    """`status` of a ContextKey. It is the record of which keys are valid."""

    uid: str = ""
    """The resource that it was written for."""
    observed_generation: int = -1
    secret_name: str = ""
    key_id: str = ""
    rotation: int = 0
    previous_keys: list[PreviousKey] = []
    conditions: list[Object] = []

    @property
    def key_ids(self) -> list[str]:
        """The valid keys, the newest last."""
        return [*(one.key_id for one in self.previous_keys), self.key_id] if self.key_id else []


KeyId = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9-]{1,64}\Z")]
Hash = Annotated[str, msgspec.Meta(pattern=rf"\A{identity.HASH.pattern}\Z")]
UnixSeconds = Annotated[int, msgspec.Meta(ge=0, le=2**35)]


class Record(msgspec.Struct, frozen=True):
    """The part of a ContextKey's status that its Secret keeps."""

    name: str
    cluster: str
    rotation: int
    previous: dict[KeyId, tuple[Hash, UnixSeconds]]
    """The replaced keys, each with the start of its grace period."""


class ContextKey(msgspec.Struct, frozen=True):
    """A ContextKey."""

    metadata: Meta
    spec: KeySpec
    status: KeyStatus = msgspec.field(default_factory=KeyStatus)

    @property
    def secret_name(self) -> str:
        return self.spec.secret_name or self.metadata.name

    @property
    def stem(self) -> str:
        """The start of the ids that it generates. A later resource of its name has another."""
        return f"{identity.CONTEXT_KEY_ID}-{identity.short_hash(self.metadata.uid)}-"

    def valid_until(self, previous: PreviousKey, now: str) -> datetime:
        """The end of a replaced key's grace period; it has not begun before `now`."""
        grace = timedelta(seconds=parse_duration_s(self.spec.grace_period))
        return datetime.fromisoformat(previous.replaced_at or now) + grace


def rotated(key: ContextKey, given: str, now: str) -> KeyStatus:
    """The status with the keys that are valid now. `given` is the key of `keySecretRef`, if that is
    usable. Generated ids end with the generation, so none returns."""
    status, spec = key.status, key.spec
    key_id = id_and_hash(given)[0] or status.key_id
    is_current = identity.is_generated(key_id) and status.rotation >= spec.rotation
    if spec.key_secret_ref is None and not is_current:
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
    """The id of a key and the hash of its secret; both are empty if the text is no key."""
    match = identity.KEY.fullmatch(plain)
    return ("", "") if match is None else (match[1], hashed(match[2]))


def plain(key_id: str, known_hash: str, held: str, operator_key: str) -> str:
    """The key with this id as clients send it; empty if only the user has it. `held` is the key in
    the Secret. With the known hash it stays, even if the operator's key changes."""
    if key_id and id_and_hash(held) == (key_id, known_hash):
        return held
    if not identity.is_generated(key_id):
        return ""
    return plain_key(key_id, hmac.new(operator_key.encode(), key_id.encode(), "sha256").hexdigest())


def record(key: ContextKey, hashes: dict[str, str]) -> Record:
    """The record of a status whose previous keys are all replaced. `hashes` is by id."""
    previous = {
        one.key_id: (hashes[one.key_id], int(datetime.fromisoformat(one.replaced_at).timestamp()))
        for one in key.status.previous_keys
        if one.key_id in hashes
    }
    return Record(key.metadata.name, key.spec.cluster_ref.name, key.status.rotation, previous)


def read_record(key: ContextKey, found: Object) -> Record | None:
    """The record in a Secret, if it is valid and names this key and its cluster."""
    text = (found["metadata"].get("annotations") or {}).get(names.KEY_RECORD, "")
    try:
        kept = msgspec.json.decode(text, type=Record)
    except msgspec.DecodeError:
        return None
    is_named = (kept.name, kept.cluster) == (key.metadata.name, key.spec.cluster_ref.name)
    return kept if is_named else None


def secret_hash(kept: Record, held: str) -> str:
    """Identifies a Secret by its record and its key."""
    return hashlib.sha256(msgspec.json.encode((kept, held))).hexdigest()


def recovered(status: KeyStatus, kept: Record, held: str) -> KeyStatus:
    """The status with the keys of a Secret that has this record and this key."""
    previous = [
        PreviousKey(key_id, f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%SZ}")
        for key_id, (_, at_s) in kept.previous.items()
    ]
    key_id = id_and_hash(held)[0]
    return replace(status, key_id=key_id, rotation=kept.rotation, previous_keys=previous)


def line(key: ContextKey, key_id: str, key_hash: str) -> str:
    """A line of the key file with the rights of `key`. Raises `ValueError` if they are invalid."""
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
    """The Secret for apps. Kubernetes deletes it with the resource."""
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
