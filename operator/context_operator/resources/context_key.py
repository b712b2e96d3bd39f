"""A ContextKey: its types, its rotation, its line of the nodes' key file, and its Secret.

A key's secret is derived from the operator's key and the key's id. So the nodes can get a key
before any Secret has it, and no app starts with a key that does not work yet.
"""

import hmac
import json
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from context_node.security.key_format import Scope, StoredKey, plain_key
from context_operator.resources import identity, names
from context_operator.resources.spec import (
    GROUP,
    VERSION,
    Cluster,
    Meta,
    NameRef,
    Object,
    parse_bytes,
    parse_duration_s,
)

KIND = "ContextKey"
URL, API_KEY = "CONTEXTSTORE_URL", "CONTEXTSTORE_API_KEY"
PREFIX, CA_CERT = "CONTEXTSTORE_PREFIX", "CONTEXTSTORE_CA_CERT"
"""The entries of the Secret. The clients read the variables of these names."""


class KeyLimits(msgspec.Struct, frozen=True, rename="camel"):
    requests_per_second: float | None = None
    storage: int | str | None = None


class KeySpec(msgspec.Struct, frozen=True, rename="camel"):
    """`spec` of a ContextKey."""

    cluster_ref: NameRef
    scopes: tuple[Scope, ...] = (Scope.READ, Scope.WRITE)
    prefix: str = ""
    limits: KeyLimits = KeyLimits()
    secret_name: str = ""
    rotation: int = 0
    grace_period: str = "1h"


class PreviousKey(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    key_id: str
    replaced_at: str = ""
    """When the Secret got a newer key (RFC 3339); empty until then."""


class KeyStatus(msgspec.Struct, frozen=True, rename="camel"):
    """`status` of a ContextKey. It is the record of which keys are valid."""

    observed_generation: int = -1
    secret_name: str = ""
    key_id: str = ""
    rotation: int = 0
    previous_keys: list[PreviousKey] = []
    conditions: list[Object] = []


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
        """The start of the ids of all its keys. A later resource of the same name has another."""
        return f"{identity.CONTEXT_KEY_ID}-{identity.short_hash(self.metadata.uid)}-"

    def valid_until(self, previous: PreviousKey, now: str) -> datetime:
        """The end of a replaced key's grace period; it has not begun before `now`."""
        grace = timedelta(seconds=parse_duration_s(self.spec.grace_period))
        return datetime.fromisoformat(previous.replaced_at or now) + grace


def rotated(key: ContextKey, now: str) -> KeyStatus:
    """The status with the keys that are valid now. Ids end with the generation, so none returns."""
    status, new_id = key.status, f"{key.stem}{key.metadata.generation}"
    if not status.key_id.startswith(key.stem):
        return KeyStatus(key_id=new_id, rotation=key.spec.rotation)
    previous = status.previous_keys
    if status.rotation != key.spec.rotation:
        previous = [*previous, PreviousKey(status.key_id)]
        status = replace(status, key_id=new_id, rotation=key.spec.rotation)
    moment = datetime.fromisoformat(now)
    return replace(
        status, previous_keys=[one for one in previous if moment < key.valid_until(one, now)]
    )


def plain(key_id: str, held: str, operator_key: str) -> str:
    """The key with this id as clients send it. `held` is the key in the Secret: it stays if the
    operator's key changes."""
    match = identity.KEY.fullmatch(held)
    if match is not None and match[1] == key_id:
        return held
    return plain_key(key_id, hmac.new(operator_key.encode(), key_id.encode(), "sha256").hexdigest())


def line(key: ContextKey, key_id: str, secret_hash: str) -> str:
    """A line of the key file with the rights of `key`. Raises `ValueError` if they are invalid."""
    storage = key.spec.limits.storage
    stored = StoredKey(
        key_id,
        key.metadata.name[:128],
        key.spec.scopes,
        secret_hash,
        identity.UNKNOWN_TIME,
        prefix=key.spec.prefix,
        requests_per_second=key.spec.limits.requests_per_second,
        storage_bytes=None if storage is None else parse_bytes(str(storage)),
    )
    return json.dumps(msgspec.to_builtins(stored))


def secret(cluster: Cluster, key: ContextKey, entries: dict[str, str]) -> Object:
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
            **names.inherit(cluster, {"app.kubernetes.io/managed-by": names.MANAGER}),
            "ownerReferences": [{**owner, "controller": True}],
        },
        "stringData": entries,
    }
