"""Exports and imports the named policies that contexts refer to.

Each exported context carries a copy of its policy in the field `named_policy`, so any context can
be imported on its own. An import creates missing policies, and never changes existing ones.
"""

import asyncio
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

import msgspec

from context_node.http.schema.responses import REDACTED
from context_node.state.api.errors import InvalidPolicy
from context_windows.compaction.strategies import parse_strategy
from contextstore import AccessDenied, AsyncStore, NotFound

FIELDS = (
    *("strategy", "config", "token_budget", "trigger_ratio", "target_ratio", "tokenizer"),
    *("instructions", "tools", "retention", "recall"),
)
"""The policy fields that are exported and imported. The flag that makes a policy the cluster's
default is left out, because importing it would affect unrelated contexts."""


class PolicyMissing(Exception):
    """Raised when an import needs a policy but fails to create it. The error message tells the user
    what to do."""


class ExportedPolicies:
    """Fetches the policies that exported chats refer to by name, each only once. `say` is called
    with a warning if a policy cannot be exported."""

    def __init__(self, client: AsyncStore, say: Callable[[str], None]) -> None:
        self._client = client
        self._say = say
        self._lock = asyncio.Lock()
        self._fields: dict[str, dict[str, Any]] = {}

    async def fields(self, name: str) -> dict[str, Any]:
        """Return the JSON fields to export with each context that uses the policy `name`.

        They include the policy's settings, if those can be read, so that an import can recreate the
        policy.
        """
        async with self._lock:
            if name not in self._fields:
                self._fields[name] = await self._read(name)
        return self._fields[name]

    async def _read(self, name: str) -> dict[str, Any]:
        policy = await _find(self._client, name)
        if policy is None:
            self._say(f"The policy {name} is deleted, so its contexts are exported without one.")
            return {}
        if REDACTED.encode() in msgspec.json.encode(policy["config"]):
            self._say(f"Only a key with scope admin exports the settings of the policy {name}.")
            return {"policy": {"ref": name}}
        settings = {field: policy[field] for field in FIELDS if policy.get(field) is not None}
        return {"policy": {"ref": name}, "named_policy": settings}


class ImportedPolicies:
    """Creates the policies that imported contexts refer to, if the cluster lacks them. Policies
    that call a model or a webhook are refused unless `is_trusted` is set. `say` prints a line for
    the user."""

    def __init__(self, client: AsyncStore, say: Callable[[str], None], *, is_trusted: bool) -> None:
        self._client = client
        self._say = say
        self._is_trusted = is_trusted
        self._lock = asyncio.Lock()
        self._present: set[str] = set()

    async def ensure(self, name: str, settings: dict[str, Any] | None) -> None:
        """Create the policy `name` from the imported file's `settings`, unless the cluster already
        has it.

        Raises `PolicyMissing` if it cannot be created, for example because `settings` is None.
        Errors of the API client propagate.
        """
        async with self._lock:
            if name not in self._present and await _find(self._client, name) is None:
                await self._create(name, settings)
            self._present.add(name)

    async def _create(self, name: str, settings: dict[str, Any] | None) -> None:
        missing = f"The cluster lacks the policy {name}"
        if settings is None:
            raise PolicyMissing(f"{missing}, and the file lacks its settings. Create it first.")
        try:
            strategy = parse_strategy(str(settings.get("strategy")), settings.get("config") or {})
        except (InvalidPolicy, AttributeError, TypeError) as error:
            raise PolicyMissing(f"{missing}, and its settings are invalid: {error}") from error
        # Otherwise a file from a stranger could make the nodes send conversations to any URL.
        if strategy.compactor is not None and not self._is_trusted:
            raise PolicyMissing(
                f"{missing}, which gives messages to another program. Check `named_policy` in the"
                " file and add --trust-policies, or create the policy first."
            )
        body = {field: settings[field] for field in FIELDS if field in settings}
        try:
            await self._client.request("PUT", _path(name), body)
        except AccessDenied as error:
            raise PolicyMissing(
                f"{missing}. Create it first, or import with a key of scope admin."
            ) from error
        self._say(f"Created the policy {name}.")


async def _find(client: AsyncStore, name: str) -> dict[str, Any] | None:
    try:
        return dict(await client.request("GET", _path(name)))
    except NotFound:
        return None


def _path(name: str) -> str:
    return f"/v1/policies/{quote(name, safe='')}"
