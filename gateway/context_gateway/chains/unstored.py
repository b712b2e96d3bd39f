"""Makes a window with the library, for `store: false` and for counting tokens."""

import asyncio
from urllib.parse import quote

from context_gateway.chains.places import Place
from context_gateway.chains.tenants import Tenant
from context_gateway.protocol.errors import Json, Overflow, invalid
from context_windows import ApiError, Cache, FittedWindow, Unprocessable
from context_windows.api.settings import ITEMS_MAX, read_settings
from context_windows.api.windows import fitted_window
from context_windows.compaction.compactors import COMPACTORS
from context_windows.compaction.options import StrategyConfig
from context_windows.models.catalog import model_named

UNKNOWN_BUDGET = 8_192
"""For a model whose size neither its server nor its name tells, as in the store."""

_POLICY_SETTINGS = ("instructions", "tools", "tokenizer", "trigger_ratio", "target_ratio")

_cache = Cache(32 << 20)


async def unstored_window(
    tenant: Tenant, place: Place, settings: Json, policy_name: str | None, *, may_drop: bool
) -> FittedWindow:
    """The window that a stored chat would have. `settings` are arguments of `fit`, and override
    those of the store's policy. Raises `Overflow` unless `may_drop`."""
    items, head = place.items, place.parent_seq
    if place.chain is not None:
        earlier = await place.chain.items(
            0, head, head, ITEMS_MAX, is_descending=True, is_visible=True
        )
        if earlier.has_more and not may_drop:
            text = f'Without a stored response, more than {ITEMS_MAX} items need truncation "auto".'
            raise Overflow(text, None)
        items = [item for _, item in reversed(earlier.items)] + items
    given = await _policy_settings(tenant, policy_name) | _without_none(settings)
    if "budget" not in given:
        model = model_named(given.get("model_family") or given["model"])
        given["budget"] = model.budget_tokens or UNKNOWN_BUDGET
    try:
        return await asyncio.to_thread(_fit, items, given)
    except Unprocessable:
        raise Overflow("Shorten the instructions or the tools.", None) from None
    except ApiError as error:
        raise invalid(error.message) from None


def _fit(items: list[Json], settings: Json) -> FittedWindow:
    """`fit` without its warnings: the gateway knows the limit of its model better."""
    return fitted_window(items, read_settings(_cache, **settings), _cache)


async def _policy_settings(tenant: Tenant, name: str | None) -> Json:
    """The named policy, or else the store's default one, as arguments of `fit`."""
    if name:
        policy = await tenant.store.request("GET", f"/v1/policies/{quote(name, safe='')}")
    else:
        policies = (await tenant.store.request("GET", "/v1/policies"))["policies"]
        if (policy := next((each for each in policies if each["default"]), None)) is None:
            return {}
    strategy, config = policy["strategy"], policy["config"]
    if strategy in COMPACTORS:  # Nothing is stored that a summary could be written for.
        common = config.keys() & StrategyConfig.__struct_fields__
        strategy, config = "last_n", {option: config[option] for option in common}
    found = {each: policy.get(each) for each in _POLICY_SETTINGS}
    found |= {"budget": policy["token_budget"], "policy": {"strategy": strategy, "config": config}}
    return _without_none(found)


def _without_none(settings: Json) -> Json:
    return {name: value for name, value in settings.items() if value is not None}
