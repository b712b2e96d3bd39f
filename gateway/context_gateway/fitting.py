"""Makes the window of a history that a request carries, with the library and in a thread."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import cast
from urllib.parse import quote
from weakref import WeakKeyDictionary

from context_gateway.admission import in_thread
from context_gateway.chains.tenants import CHECK_S, Tenant
from context_gateway.checks import check_files
from context_gateway.limits import ModelLimits
from context_gateway.protocol.errors import Json, Overflow, invalid
from context_gateway.settings import Settings
from context_windows import (
    UNLIMITED,
    BudgetTooSmallError,
    Cache,
    FittedWindow,
    StrategyConfig,
    WindowError,
    fit,
)
from contextstore import Unavailable

POLICY_S = 5.0
"""How long the store's policy is used before it is read again."""

BUDGET_MAX = 10_000_000
"""The largest that the store takes, for a window that must lose nothing."""

ITEMS_MAX = 10_000
"""The most messages that a window can have."""

_SUMMARIZING = ("summarize", "webhook")
"""The strategies that only the store can run."""

_CHAT: Json = {"format": "openai", "cache_marks": False}
_OF_POLICY = ("instructions", "tools", "tokenizer", "trigger_ratio", "target_ratio")


class Fitter:
    """Fits histories by the gateway's policy. Methods raise the gateway's `WindowError`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._cache = Cache(settings.memory_bytes // 20)
        self._policies = WeakKeyDictionary[Tenant, tuple[Json | None, float]]()
        """With the time at which each was read."""

    async def named_policy(self, tenant: Tenant | None, *, may_wait: bool = True) -> Json | None:
        """The operator's policy, or else the store's default one, as the store describes it. While
        the store is unavailable, it is the one that was read last. Unless the request `may_wait`
        for the store, it is none before the first read."""
        if tenant is None or "strategy" in (self._settings.policy or {}):
            return self._settings.policy
        if may_wait and tenant not in self._policies:
            self._policies[tenant] = await self._read_policy(tenant), time.monotonic()
        policy, read_s = self._policies.get(tenant, (None, -POLICY_S))
        if time.monotonic() - read_s > POLICY_S:
            with suppress(Unavailable, TimeoutError):
                async with asyncio.timeout(CHECK_S):
                    policy = await self._read_policy(tenant)
            self._policies[tenant] = policy, time.monotonic()
        return policy

    async def fit(
        self, history: Sequence[Json], named: Json | None, **given: object
    ) -> FittedWindow[Json]:
        """The window under a `named_policy`. `given` are arguments of `fit`, which override its
        settings. Without a `budget` the window has everything."""
        settings = {name: (named or {}).get(name) for name in _OF_POLICY} | given
        settings["policy"] = chosen_policy(named)
        return await self._fit(history, settings)

    async def within(
        self, limits: ModelLimits, messages: list[Json], model: str
    ) -> tuple[list[Json], int]:
        """The messages of a window with no more images than the room takes, and the number of
        their images."""
        if limits.images_max is not None and _count_images(messages) > limits.images_max:
            settings = {"model": model, "images_max": limits.images_max}
            check_files(window := await self._fit(messages, settings))
            messages = window.messages
        return messages, _count_images(messages)

    async def _fit(self, history: Sequence[Json], given: Json) -> FittedWindow[Json]:
        given = {**given, "budget": given.get("budget") or UNLIMITED}
        try:
            return await in_thread(partial(self._window, history, given))
        except BudgetTooSmallError:
            raise Overflow("Shorten the instructions or the tools.", None) from None
        except WindowError as error:
            raise invalid(error.message) from None

    def _window(self, history: Sequence[Json], given: Json) -> FittedWindow[Json]:
        # The gateway knows the limit of its model better than the library's warnings do.
        own: Json = {
            "model_family": self._settings.model_family,
            "cache": self._cache,
            "warn": False,
        }
        return cast(FittedWindow[Json], fit(history, **_CHAT | own | given))

    async def _read_policy(self, tenant: Tenant) -> Json | None:
        if self._settings.policy:
            name = self._settings.policy["ref"]
            policy: Json = await tenant.store.request("GET", f"/v1/policies/{quote(name, safe='')}")
            return policy
        policies = (await tenant.store.request("GET", "/v1/policies"))["policies"]
        return next((each for each in policies if each["default"]), None)


def chosen_policy(named: Json | None) -> Json:
    """The strategy for a history that a request carries."""
    strategy, config = (named["strategy"], named.get("config", {})) if named else ("auto", {})
    if strategy in _SUMMARIZING:  # The history is not the store's to summarize.
        options = config.keys() & StrategyConfig.__optional_keys__
        strategy, config = "auto", {name: config[name] for name in options}
    return {"strategy": strategy, "config": config}


def budget_within(limits: ModelLimits, named: Json | None) -> int | None:
    """The room's budget, or the policy's if that is smaller."""
    return min(filter(None, (limits.budget, named and named.get("token_budget"))), default=None)


def recorded_settings(model: str, limits: ModelLimits, named: Json | None) -> Json:
    """For the context of a recorded chat, so that the console shows about the model's window."""
    return {
        "token_budget": min(budget_within(limits, named) or BUDGET_MAX, BUDGET_MAX),
        "policy": chosen_policy(named),
        **({"model": model} if model else {}),
        **({"retention": named["retention"]} if named and "retention" in named else {}),
    }


def _count_images(messages: list[Json]) -> int:
    lists = (each["content"] for each in messages if isinstance(each.get("content"), list))
    return sum(part.get("type") == "image_url" for parts in lists for part in parts)
