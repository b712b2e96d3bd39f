"""The calls that erase or export all contexts of a user, and read the audit trail."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from contextstore.core.exchange import Exchange, Lost, Request, Response, RetryBudget, Send, Steps
from contextstore.core.responses import parse_response


@dataclass(frozen=True)
class Receipt:
    """What an erasure has erased, or would erase. After a retry it can lack what the failed attempt
    erased; the audit trail has all."""

    dry_run: bool
    contexts: int
    messages: int
    ids: list[str]
    request_ids: list[str]
    """They find its events in the audit trail."""
    kept_profiles: list[str]
    """The ids of profiles that stay, because contexts outside the prefix also use them. If one is
    the user's own, the erasure is not complete: erase the user by that profile's metadata."""


@dataclass(frozen=True)
class AuditEvent:
    """An erasure or an administrative call."""

    at: str
    """RFC 3339 in UTC."""
    action: str
    """Such as `purgeContext`, `eraseMessage` or `putPolicy`."""
    cause: str
    """`request`, `selector`, `retention` or `restore`."""
    outcome: str
    """`ok`, or the code of an error."""
    key_id: str | None = None
    key_name: str | None = None
    request_id: str | None = None
    subject: str | None = None
    """The first half of the SHA-256 of a context's id, or of a selector."""
    target: str | None = None
    seq: int | None = None
    count: int | None = None


def check_selector(prefix: str, metadata: Mapping[str, Any] | None) -> None:
    """Raises `ValueError` if it would select more than one user. The server cannot tell, because
    the store's own prefix is added."""
    if not prefix and not metadata:
        raise ValueError("Give a prefix or metadata; without either, all contexts would match.")
    for name, value in (metadata or {}).items():
        if value == "" or not isinstance(value, str | int | float):
            raise ValueError(f"metadata {name!r} needs a text or a number, not {value!r}.")


def erasure(
    exchange: Exchange,
    store_prefix: str,
    prefix: str,
    metadata: Mapping[str, Any] | None,
    dry_run: bool,
) -> Steps[Receipt]:
    """All requests of an erasure."""
    check_selector(prefix, metadata)
    body = {"prefix": store_prefix + prefix, "metadata": dict(metadata or {}), "dry_run": dry_run}
    parts: list[dict[str, Any]] = []
    while not parts or parts[-1]["next_cursor"]:
        sent = json.dumps({**body, "cursor": parts[-1]["next_cursor"] if parts else None}).encode()
        parts.append((yield from exchange.send(Request("POST", "/v1/erasures", sent))).json())
    contexts, messages = (sum(part[name] for part in parts) for name in ("contexts", "messages"))
    ids = sorted(one.removeprefix(store_prefix) for part in parts for one in part["ids"])
    kept = {one.removeprefix(store_prefix) for part in parts for one in part["kept_profiles"]}
    request_ids = [part["request_id"] for part in parts]
    return Receipt(dry_run, contexts, messages, ids, request_ids, sorted(kept))


def audit_page(
    exchange: Exchange, query: Mapping[str, str | None]
) -> Steps[tuple[list[AuditEvent], str | None]]:
    """A page of events, and the cursor of the next one."""
    given = urlencode({name: value for name, value in query.items() if value})
    body = (yield from exchange.send(Request("GET", f"/v1/audit?{given}"))).json()
    return [parse_response(AuditEvent, one) for one in body["events"]], body["next_cursor"]


class Export:
    """Reads an export. After a failure it begins again, and skips the contexts that it had."""

    def __init__(self, exchange: Exchange, prefix: str, metadata: Mapping[str, Any] | None) -> None:
        query = {"prefix": prefix}
        for name, value in (metadata or {}).items():
            query[f"metadata.{name}"] = value if isinstance(value, str) else json.dumps(value)
        self._exchange = exchange
        self._path = f"/v1/export?{urlencode(query)}"
        self._retries = RetryBudget(exchange.nodes, exchange.retry_s)
        self._node = 0
        self._seen: set[str] = set()
        self._line = bytearray()

    def request(self) -> Send:
        """The next attempt."""
        self._node, self._line = self._exchange.nodes.current, bytearray()
        url = self._exchange.nodes.urls[self._node] + self._path
        return Send("GET", url, self._exchange.headers, None)

    def contexts(self, chunk: bytes) -> Iterator[dict[str, Any]]:
        """The new contexts that end in this part of the body."""
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            context, self._line = json.loads(self._line + end), bytearray()
            if context["id"] not in self._seen:
                self._seen.add(context["id"])
                self._retries.renew()
                yield context
        self._line += rest

    def pause_s(self, outcome: Response | Lost) -> float:
        """The time until the next attempt. Raises the error if there is to be none."""
        return self._retries.after_stream(self._node, outcome)
