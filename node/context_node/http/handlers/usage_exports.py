"""Exports what a user has used in accounts."""

from collections.abc import Sequence
from operator import add
from typing import Any

import msgspec

from context_node.admission.scheduler import in_slices
from context_node.service.privacy.selectors import Selector
from context_node.service.privacy.user_usage import selected_usage
from context_node.service.service import Service
from context_node.state.shard.accounts import QUARTER_MS, Counts
from context_node.state.shard.members import OWNER
from context_windows.readers.files import USAGE_ID
from context_windows.window.items import timestamp

Key = tuple[int, str, str, str]


async def usage_line(service: Service, selectors: Sequence[Selector]) -> bytes:
    """Return the last line of a user's export, or nothing if the user has no sums. It has the shape
    of an empty context, so that a program can read all lines alike."""
    sums: dict[Key, Counts] = {}
    for users in dict.fromkeys(await selected_usage(selectors, service.lists, service.tenants)):
        if users.user is None:
            return b""
        async for row in service.account_sums.of_user(users.prefix, users.user):
            key = row.quarter, row.tenant, row.account, row.model
            sums[key] = Counts(*map(add, sums.get(key, Counts()), row.counts, strict=True))
    if not (
        rows := await in_slices(_row(key, sums[key]) for key in sorted(sums) if any(sums[key]))
    ):
        return b""
    metadata = {OWNER: selectors[0].user}
    line = {"id": USAGE_ID, "metadata": metadata, "messages": [], "account_usage": rows}
    return msgspec.json.encode(line) + b"\n"


def _row(key: Key, counts: Counts) -> dict[str, Any]:
    quarter, tenant, account, model = key
    names = {"since": timestamp(quarter * QUARTER_MS), "account": account, "model": model}
    return names | ({"prefix": tenant} if tenant else {}) | counts._asdict()
