"""Fetches pages of the list of contexts, and parses each context's description."""

from collections.abc import Mapping, Sequence
from types import EllipsisType
from typing import Any
from urllib.parse import urlencode

from contextstore.core.exchange import Exchange, Request, Steps
from contextstore.core.responses import (
    ContextInfo,
    ContextList,
    TurnInfo,
    parse_response,
    parse_time,
)
from contextstore.core.searches import filters
from contextstore.core.users import UserId, required_user_id


def list_page(
    exchange: Exchange,
    store_prefix: str,
    *,
    prefix: str,
    user: UserId | EllipsisType,
    metadata: Mapping[str, Any] | None,
    status: str,
    turn: Sequence[str],
    newest_first: bool,
    limit: int,
    cursor: str | None,
) -> Steps[ContextList]:
    """Return a page of contexts. The arguments are those of `Store.list_page`."""
    query = {
        "prefix": store_prefix + prefix or None,
        "user": None if user is ... else required_user_id(user),
        "status": status,
        "turn": (turn if isinstance(turn, str) else ",".join(turn)) or None,
        "order": "-last_message_at" if newest_first else "id",
        "limit": limit,
        "cursor": cursor,
    }
    query |= filters(metadata or {})
    given = {name: value for name, value in query.items() if value is not None}
    body = (yield from exchange.send(Request("GET", "/v1/contexts?" + urlencode(given)))).json()
    found = [parse_info(each, store_prefix) for each in body["contexts"]]
    return ContextList(found, body["next_cursor"])


def parse_info(body: Mapping[str, Any], prefix: str) -> ContextInfo:
    """Parse a context's description from a response, and remove the tenant's `prefix` from its
    id."""
    turn = parse_response(TurnInfo, body["turn"]) if "turn" in body else None
    times = {name: parse_time(at) for name, at in body.items() if name.endswith("_at") and at}
    own = {"id": body["id"].removeprefix(prefix), "turn": turn}
    return parse_response(ContextInfo, {**body, **times, **own})
