"""The gateway's configuration."""

import ssl
from dataclasses import dataclass, field
from pathlib import Path

from context_gateway.protocol.errors import Json
from context_gateway.protocol.requests import Truncation


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The gateway's configuration. `contextstore gateway --help` describes the matching options."""

    upstream: str
    upstream_api_key: str = field(repr=False)
    upstream_key_file: Path | None
    upstream_timeout_s: float
    url: str | None
    secret: bytes = field(repr=False)
    """The key for hashing users' text into ids. Empty if the gateway has no store."""
    store_tls: ssl.SSLContext
    host: str
    port: int
    context_tokens: int | None
    model_family: str | None
    policy: Json | None
    """The `--policy` option in the format of the store's API: an object with either a `strategy` or
    the `ref` of a stored policy. None if the option is not set."""
    truncation: Truncation
    allow_open: bool
    cors_origins: frozenset[str]
    record_all: bool
    memory_bytes: int
    drain_s: float

    @property
    def passes_keys(self) -> bool:
        """Whether callers' API keys are forwarded to the model server. They are if the gateway has
        neither a store nor its own key for that server."""
        return not (self.url or self.upstream_api_key or self.upstream_key_file)

    def policy_field(self) -> Json:
        """Return the `policy` field for a request that creates a stored chat, or an empty dict if
        no policy is configured."""
        return {"policy": self.policy} if self.policy else {}
