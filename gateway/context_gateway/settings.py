"""What the operator of a gateway decides."""

import ssl
from dataclasses import dataclass, field
from pathlib import Path

from context_gateway.protocol.errors import Json
from context_gateway.protocol.requests import Truncation


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """`process.gateway` explains each as an option."""

    upstream: str
    upstream_api_key: str = field(repr=False)
    upstream_key_file: Path | None
    upstream_timeout_s: float
    url: str | None
    secret: bytes = field(repr=False)
    """For the ids that are made from text. Empty without a store."""
    store_tls: ssl.SSLContext
    host: str
    port: int
    context_tokens: int | None
    model_family: str | None
    policy: Json | None
    """As the store's API takes it: with a `strategy`, or with the `ref` of a stored policy."""
    truncation: Truncation
    allow_open: bool
    record_all: bool
    memory_bytes: int
    drain_s: float

    @property
    def passes_keys(self) -> bool:
        """Whether a caller's key is one of the model's server."""
        return not (self.url or self.upstream_api_key or self.upstream_key_file)

    def policy_field(self) -> Json:
        """For the body that creates a context."""
        return {"policy": self.policy} if self.policy else {}
