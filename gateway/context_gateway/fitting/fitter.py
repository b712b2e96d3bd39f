"""Fits a request's history into a window, by running the library's `fit` in a worker thread."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any
from urllib.parse import quote
from weakref import WeakKeyDictionary

from context_gateway.base.admission import in_slices, in_thread, used_bytes
from context_gateway.base.settings import Settings
from context_gateway.fitting.checks import check_files
from context_gateway.fitting.limits import ModelLimits
from context_gateway.protocol.errors import Json, Overflow, invalid
from context_gateway.recording.recorder import RecordedSettings
from context_gateway.recording.tenants import CHECK_S, Tenant
from context_windows import (
    UNLIMITED,
    BudgetTooSmallError,
    Cache,
    FittedWindow,
    ModelProfile,
    StrategyConfig,
    WindowError,
    count,
    fit_in_steps,
    model_profile,
)
from contextstore import Unavailable

POLICY_S = 5.0
"""How many seconds the gateway caches a window policy (a strategy with its settings) that it has
read from the store."""

BUDGET_MAX = 10_000_000
"""The largest token budget that the store accepts. The gateway passes it to mean "no limit"."""

ITEMS_MAX = 10_000
"""The maximum number of messages in a window."""

FITTING_COPIES = 3
"""The memory that `fit` holds between two steps, as a multiple of the decoded request. We measured
1.7 for an agent's log, and at most 2.6 for short messages and for long arguments of tool calls."""

_SUMMARIZING = ("summarize", "webhook")
"""The names of the window strategies that replace old messages with a summary. They need the store,
so the gateway uses `auto` instead when it builds a window itself."""

_CHAT: Json = {"format": "openai", "cache_marks": False}
_OF_POLICY = ("instructions", "tools", "tokenizer", "trigger_ratio", "target_ratio")


class Fitter:
    """Fits chat histories into windows by calling the library's `fit` with the gateway's configured
    strategy. Errors of the library are raised as `ApiError`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.cache = Cache(settings.memory_bytes // 20)
        self._policies = WeakKeyDictionary[Tenant, tuple[Json | None, float]]()
        """The window policy that was last read from the store for each API key, with the monotonic
        time of that read."""

    async def named_policy(self, tenant: Tenant | None, *, may_wait: bool = True) -> Json | None:
        """Return the policy (the strategy and settings for building windows) for an API key.

        This is the `--policy` option if set, or else the store's default policy, or else None. If
        the store is unavailable, the last known policy is returned. `may_wait` permits waiting for
        the store when no policy is known yet.
        """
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
        """Fit `history` into a window, using the strategy and settings of the policy `named`.

        `given` are arguments for the library's `fit`, and override the policy's settings. Without a
        `budget`, the window has no size limit.
        """
        settings = {name: (named or {}).get(name) for name in _OF_POLICY} | given
        settings["policy"] = chosen_policy(named)
        return await self._fit(history, settings)

    async def count(self, history: Sequence[Json], **given: Any) -> int:
        """Return the result of the library's `count` for these arguments."""
        own: Json = {"model_family": self._settings.model_family, "cache": self.cache}
        try:
            return await in_thread(partial(count, history, **own, **given))
        except WindowError as error:
            raise invalid(error.message) from None

    async def within(
        self, limits: ModelLimits, messages: list[Json], model: str
    ) -> tuple[list[Json], int]:
        """Drop images from a window's messages until they are within `limits.images_max`. Returns
        the messages and the number of images that remain."""
        if limits.images_max is not None and _count_images(messages) > limits.images_max:
            settings = {"model": model, "images_max": limits.images_max}
            check_files(window := await self._fit(messages, settings))
            messages = window.messages
        return messages, _count_images(messages)

    async def _fit(self, history: Sequence[Json], given: Json) -> FittedWindow[Json]:
        # Disable the library's warnings, because the gateway knows the model's limit better.
        own: Json = {"cache": self.cache, "warn": False}
        if name := self._settings.model_family or given["model"]:
            own["model_profile"] = _with_any_tool_names(name)
        given = {**_CHAT, **own, **given, "budget": given.get("budget") or UNLIMITED}
        try:
            return await in_slices(fit_in_steps(history, **given), FITTING_COPIES * used_bytes())
        except BudgetTooSmallError:
            raise Overflow("Shorten the instructions or the tools.", None) from None
        except WindowError as error:
            raise invalid(error.message) from None

    async def _read_policy(self, tenant: Tenant) -> Json | None:
        if self._settings.policy:
            name = self._settings.policy["ref"]
            policy: Json = await tenant.store.request("GET", f"/v1/policies/{quote(name, safe='')}")
            return policy
        policies = (await tenant.store.request("GET", "/v1/policies"))["policies"]
        return next((each for each in policies if each["default"]), None)


def chosen_policy(named: Json | None) -> Json:
    """Convert a policy from the store's format to the `policy` argument of the library's `fit`.
    Strategies that write summaries are replaced by `auto`."""
    strategy, config = (named["strategy"], named.get("config", {})) if named else ("auto", {})
    # Only the store can summarize, and this history comes from the request.
    if strategy in _SUMMARIZING:
        options = config.keys() & StrategyConfig.__optional_keys__
        strategy, config = "auto", {name: config[name] for name in options}
    return {"strategy": strategy, "config": config}


def budget_within(limits: ModelLimits, named: Json | None) -> int | None:
    """Return the smaller of the model's and the policy's token budgets, or None if neither is
    set."""
    own: int | None = named.get("token_budget") if named else None
    return min(filter(None, [limits.steady_budget, own]), default=None)


def recorded_settings(
    model: str, limits: ModelLimits, named: Json | None, settings: Settings
) -> RecordedSettings:
    """Return the window settings with which a copy of a chat is saved in the store. They mirror the
    gateway's settings, so that the web console shows about the window that the model received."""
    # The chat refers to the policy and copies none of its values, so that changes reach it.
    own = settings.policy_field() | ({"model": model} if model else {})
    budget = min(budget_within(limits, named) or BUDGET_MAX, BUDGET_MAX)
    if budget != (named or {}).get("token_budget"):
        own["token_budget"] = budget
    # No model would ever read the summaries of a copy.
    summarizes = named is not None and named["strategy"] in _SUMMARIZING
    return RecordedSettings(
        own, {"settings": {"policy": chosen_policy(named)}} if summarizes else {}
    )


@lru_cache(maxsize=256)
def _with_any_tool_names(model: str) -> ModelProfile:
    """Return a profile under which no call is renamed. In Chat Completions the gateway forwards the
    tools and the answer unchanged, so past calls must keep their names too."""
    profile = model_profile(model)
    return replace(profile, rules=replace(profile.rules, strict_tool_names=False))


def _count_images(messages: list[Json]) -> int:
    lists = (each["content"] for each in messages if isinstance(each.get("content"), list))
    return sum(part.get("type") == "image_url" for parts in lists for part in parts)
