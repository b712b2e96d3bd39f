"""The format of API keys and of the file that stores their hashes. Both the node and the Kubernetes
operator use it."""

import hashlib
import re
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property

import msgspec

# The characters of context ids. The last one is a separator, or `acme` would contain `acme2`.
PREFIX = re.compile(r"[A-Za-z0-9._:~@-]{0,127}[._:~@-]")
REQUESTS_PER_SECOND_MIN, REQUESTS_PER_SECOND_MAX = 0.01, 1_000_000
UNKNOWN_TIME = "1970-01-01T00:00:00Z"
"""The dummy creation time of API keys that come from the Kubernetes operator. Nodes recognize such
keys by this value."""


class Scope(StrEnum):
    """A permission that an API key can have. Permissions are independent: for example, `admin` does
    not imply `read`."""

    READ = "read"
    WRITE = "write"
    ADMIN = "admin"


@dataclass(frozen=True)
class Identity:
    """The id, permissions and limits of an authenticated API key. The key's secret is not included,
    and the id is safe to log."""

    key_id: str
    name: str
    scopes: frozenset[Scope]
    prefix: str = ""
    requests_per_second: float | None = None
    storage_bytes: int | None = None

    @cached_property
    def is_restricted(self) -> bool:
        """Whether the API key may access only one tenant's contexts, or has a rate or storage
        limit."""
        return bool(self.prefix or self.requests_per_second or self.storage_bytes)


class StoredKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An API key as it is saved in the key file, with a hash in place of its secret.

    `hash` has the form `sha256:HEX`. `created` and `revoked` are RFC 3339 timestamps in UTC. A
    revoked key stays in the file, so that it can still be listed.

    Raises `ValueError` if a field is invalid, or if a key restricted to one tenant has the `admin`
    permission.
    """

    id: str
    name: str
    scopes: tuple[Scope, ...]
    hash: str
    created: str
    revoked: str | None = None
    prefix: str = ""
    """The key can access only contexts whose ids begin with this prefix. An empty prefix allows
    all."""
    requests_per_second: float | None = None
    """The API key's rate limit, or None for no limit."""
    storage_bytes: int | None = None
    """The API key's storage quota, or None for no limit. Once the contexts that the key can access
    total this many bytes, the key cannot add more data."""

    def __post_init__(self) -> None:
        if self.prefix and not PREFIX.fullmatch(self.prefix):
            raise ValueError(
                "the prefix must have at most 128 characters of A-Z a-z 0-9 . _ : ~ @ - and end"
                " with one of . _ : ~ @ - (use `acme:`, because `acme` would include `acme2`)"
            )
        if self.prefix and Scope.ADMIN in self.scopes:
            raise ValueError("a key with a prefix cannot have the scope admin")
        low, high = REQUESTS_PER_SECOND_MIN, REQUESTS_PER_SECOND_MAX
        if self.requests_per_second is not None and not low <= self.requests_per_second <= high:
            raise ValueError(f"requests_per_second must be from {low} to {high}")
        if self.storage_bytes is not None and not 0 < self.storage_bytes < 2**63:
            raise ValueError("storage_bytes must be positive and below 2^63")

    @property
    def active(self) -> bool:
        return self.revoked is None

    @property
    def is_from_operator(self) -> bool:
        return self.created == UNKNOWN_TIME

    @property
    def identity(self) -> Identity:
        limits = self.requests_per_second, self.storage_bytes
        return Identity(self.id, self.name, frozenset(self.scopes), self.prefix, *limits)


def plain_key(key_id: str, secret: str) -> str:
    """Format an API key as clients send it: `cs_ID_SECRET`."""
    return f"cs_{key_id}_{secret}"


def hashed(secret: str) -> str:
    return "sha256:" + hashlib.sha256(secret.encode()).hexdigest()
