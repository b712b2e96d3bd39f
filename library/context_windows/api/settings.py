"""Validates the arguments of `fit`, and resolves them into a model profile, a budget and a
policy."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import Annotated, Any, NamedTuple

import msgspec

from context_windows import tokens
from context_windows.api.cache import Cache
from context_windows.api.sdk_objects import to_json, tool_definitions
from context_windows.compaction.compactors import COMPACTORS
from context_windows.compaction.plan import WINDOW_BYTES_MAX, Plan, Strategy, resolve_ratios
from context_windows.compaction.strategies import DEFAULT_NAME, parse_strategy
from context_windows.errors import InvalidInputError, InvalidPolicyError
from context_windows.formats.writing.preamble import check_instructions, check_tools, unwrapped
from context_windows.messages.shapes import FormatError
from context_windows.models.budgets import OLLAMA_ADVICE, default_budget, is_ollama_guess
from context_windows.models.catalog import model_profile
from context_windows.models.profiles import ModelProfile
from context_windows.preparation.costs import NO_COSTS, deferred_costs, defers, preamble_sizes
from context_windows.preparation.invalid_values import invalid_value
from context_windows.preparation.new_messages import check_format
from context_windows.window.items import FILE_WEIGHT_DIVISOR
from context_windows.window.preambles import Preamble, Sizes, check_room

ITEMS_MAX = 10_000
"""The maximum number of messages in a window. The server has the same limit."""

BYTES_MAX = FILE_WEIGHT_DIVISOR * WINDOW_BYTES_MAX
"""The maximum size of a window in bytes. It equals the server's limit for a window's files, because
files stay inline in the library."""

UNLIMITED = 1 << 50
"""A value for `budget` that no history can reach. It also lifts the limits on a window's number of
messages and bytes."""

_HOW_TO_DESCRIBE = (
    "If the name is an alias or a deployment, give the real one as model_family. Otherwise describe"
    " the model with model_profile=ModelProfile(...)."
)

_Ratio = Annotated[float, msgspec.Meta(gt=0, le=1)]


class _Policy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    strategy: str
    config: dict[str, Any] = {}


class Arguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of `fit` other than the messages, as a struct for validation. See `fit` for
    their meaning."""

    model: str = ""
    model_family: str | None = None
    budget: Annotated[int, msgspec.Meta(ge=1)] | None = None
    policy: str | _Policy = DEFAULT_NAME
    format: str | None = None
    instructions: str | list[dict[str, Any]] | None = None
    tools: list[dict[str, Any]] | dict[str, Any] | None = None
    tokenizer: str | None = None
    trigger_ratio: _Ratio | None = None
    target_ratio: _Ratio | None = None
    images_max: Annotated[int, msgspec.Meta(ge=0)] | None = None
    cache_marks: bool = False


class Settings(NamedTuple):
    """The validated and resolved arguments of a call. Together with the history, they determine the
    request."""

    model: ModelProfile
    alias: str
    """The model name exactly as the caller gave it, which may be an alias or a deployment name."""
    format: str
    detects_format: bool
    """Whether the format must be detected from the history, because the caller named none. Until
    then, `format` is the model's default for plain text."""
    tokenizer: str
    budget: int
    """The token budget for the whole request, including the instructions and the tools."""
    plan: Plan
    """The compaction settings. Their budget is what remains for messages after the instructions,
    the tools and the chat template's overhead."""
    preamble: Preamble
    """The request's instructions and tool definitions, with their token counts."""
    deferred: Mapping[str, int]
    """The tokens that each tool with `defer_loading` adds when a message loads it, by tool name."""
    images_max: int | None
    cache_marks: bool
    warnings: tuple[str, ...]

    @property
    def reserved_tokens(self) -> int:
        """The tokens that a request uses before any messages: instructions, tools and the chat
        template's overhead."""
        return self.budget - self.plan.budget

    def in_format(self, format: str) -> Settings:
        """Return these settings adjusted to another request format, in which the tools may have a
        different size. Raises `BudgetTooSmallError` if they leave no room for messages."""
        before, after = (self.preamble.sizes.sent_in(each) for each in (self.format, format))
        _check_room(after, self.budget, self.warnings)
        plan = replace(self.plan, budget=self.plan.budget + before.tokens - after.tokens)
        return self._replace(format=format, detects_format=False, plan=plan)

    def counting_key(self) -> bytes:
        """A cache key over the settings that affect the token counts of a message."""
        compress = self.plan.strategy.compress
        return key_of("counting", self.tokenizer, self.model, compress, dict(self.deferred))

    def window_key(self) -> bytes:
        """A cache key over the settings that affect which messages a window contains."""
        plan = self.plan
        ratios = plan.trigger_ratio, plan.target_ratio
        strategy = plan.strategy.checksum, plan.strategy.cache_lifetime_ms
        return key_of(self.counting_key(), plan.budget, ratios, strategy)

    def request_key(self) -> bytes:
        """A cache key over the settings that affect how a window is rendered as a request."""
        options = self.images_max, self.cache_marks
        return key_of(self.format, self.model, self.alias, options, self.preamble.digest())


def key_of(*values: object) -> bytes:
    """Hash the values into a 16-byte cache key."""
    return blake2b(msgspec.msgpack.encode(values), digest_size=16).digest()


def read_settings(cache: Cache, profile: ModelProfile | None = None, **given: Any) -> Settings:
    """Validate the keyword arguments, which are the fields of `Arguments`, and resolve them into
    `Settings`.

    Raises `InvalidInputError` or `InvalidPolicyError` for an invalid argument, and
    `BudgetTooSmallError` if the instructions and the tools leave no room for messages.
    """
    given["tools"] = tool_definitions(given.get("tools"))
    plain = {name: msgspec.json.decode(to_json(value, name)) for name, value in given.items()}
    try:
        arguments = msgspec.convert(plain, Arguments)
    except msgspec.ValidationError as error:
        raise invalid_value(str(error)) from None
    model = _model(arguments, profile)
    format = arguments.format or model.default_format
    check_format(format)
    tokenizer = arguments.tokenizer or model.tokenizer
    if tokenizer not in tokens.TOKENIZERS:
        raise InvalidInputError(str(tokens.UnknownTokenizer(tokenizer)), field="tokenizer")
    budget, warnings = _budget(model, arguments, is_callers_profile=profile is not None)
    preamble, deferred = _counted_preamble(arguments, tokenizer, cache)
    sizes = preamble.sizes.sent_in(format)
    _check_room(sizes, budget, warnings)
    opening = min(model.rates.template.opening, budget // 2)
    strategy = _strategy(arguments.policy)
    trigger, target = resolve_ratios(arguments.trigger_ratio, arguments.target_ratio, strategy)
    if arguments.target_ratio not in (None, target):
        raise InvalidInputError(
            f"target_ratio ({arguments.target_ratio}) must be below trigger_ratio ({trigger}).",
            field="target_ratio",
        )
    limits = (UNLIMITED, UNLIMITED) if budget == UNLIMITED else (ITEMS_MAX, BYTES_MAX)
    room, count = budget - sizes.tokens - opening, partial(tokens.count_text, tokenizer)
    plan = Plan(room, trigger, target, strategy, *limits, count_text=count)
    if plan.strategy.recalls:
        warnings += ("Only a store can recall, so 'semantic' is the same as 'auto' here.",)
    return Settings(
        model,
        arguments.model,
        format,
        arguments.format is None,
        tokenizer,
        budget,
        plan,
        preamble,
        deferred,
        arguments.images_max,
        arguments.cache_marks,
        warnings,
    )


def _model(arguments: Arguments, profile: ModelProfile | None) -> ModelProfile:
    """Return the caller's profile after validating it, or else look up the profile by the model's
    name."""
    found = model_profile(arguments.model_family or arguments.model)
    if profile is None:
        return found
    if arguments.model_family or type(profile) is not ModelProfile:
        raise InvalidInputError(
            "model_profile must be a ModelProfile, and takes the place of model_family.",
            field="model_profile",
        )
    try:  # A dataclass does not check its own types.
        profile = msgspec.convert(msgspec.to_builtins(profile), ModelProfile)
    except (msgspec.ValidationError, TypeError) as error:
        raise invalid_value(str(error), "model_profile") from None
    rules = profile.rules
    if not (
        rules.chat_template
        or all((rules.system_prompt, rules.parallel_calls, rules.text_with_calls))
    ):
        raise InvalidInputError(
            "The rules system_prompt, parallel_calls and text_with_calls describe a chat template;"
            " set chat_template=True too.",
            field="model_profile.rules",
        )
    name = model_profile(profile.name).name or found.name or "unnamed"
    return replace(profile, name=name, is_known=True)


def _budget(
    model: ModelProfile, arguments: Arguments, *, is_callers_profile: bool
) -> tuple[int, tuple[str, ...]]:
    """Return the token budget to use, and any warnings about the budget or the model."""
    budget, name = arguments.budget, arguments.model_family or arguments.model
    default = model.budget_tokens if is_callers_profile else default_budget(name, arguments.model)
    if budget is None and not default:
        raise InvalidInputError(
            f"The context size of the model {name!r} is not known; give a budget in tokens."
            f" {_HOW_TO_DESCRIBE}",
            field="budget",
        )
    is_guess = budget is None and not is_callers_profile
    is_for_ollama = is_guess and is_ollama_guess(default, name, arguments.model)
    warnings = [OLLAMA_ADVICE] if is_for_ollama else []
    if model.is_unidentified:
        warnings.append(
            f"The model {name!r} is not known, so the request is shaped to suit any chat template,"
            f" and its tokens are overestimated. {_HOW_TO_DESCRIBE}"
        )
    elif is_guess and not is_for_ollama and (model.is_open or not model.is_known):
        warnings.append(
            f"The budget of {default:,} tokens for {name!r} is a guess from its name."
            " Give a budget that is below the context length of your server."
        )
    elif budget and model.is_known and 0 < model.context_tokens < budget < UNLIMITED:
        warnings.append(
            f"The budget is above the {model.context_tokens:,} tokens that {name!r} is known to"
            " take; lower it unless your model takes more."
        )
    return budget or default, tuple(warnings)


def _check_room(sizes: Sizes, budget: int, warnings: tuple[str, ...]) -> None:
    """An error takes the place of the window, so it must explain a budget that nobody chose."""
    check_room(sizes, budget, OLLAMA_ADVICE if OLLAMA_ADVICE in warnings else "")


def _strategy(policy: str | _Policy) -> Strategy:
    name, config = (policy, {}) if isinstance(policy, str) else (policy.strategy, policy.config)
    if name in COMPACTORS:
        raise InvalidPolicyError(
            f"The strategy {name!r} has summaries written in the background, which only a store"
            " can do. Use 'auto', which quotes the user's messages that leave.",
            field="policy",
        )
    return parse_strategy(name, config, "policy.config")


def _counted_preamble(
    arguments: Arguments, tokenizer: str, cache: Cache
) -> tuple[Preamble, Mapping[str, int]]:
    """Validate and count the instructions and the tools. Returns them with their token counts, and
    the result of `deferred_costs`."""
    instructions, tools = arguments.instructions, unwrapped(arguments.tools)
    texts = [b"" if each is None else msgspec.json.encode(each) for each in (instructions, tools)]
    preamble = Preamble(texts[0], texts[1])
    key = key_of("preamble", tokenizer, preamble.digest())
    if (counted := cache.counts.get(key)) is None:
        _check("instructions", check_instructions, instructions or "")
        _check("tools", check_tools, tools or [])
        deferred = deferred_costs(preamble.tools, tokenizer) if defers(preamble.tools) else NO_COSTS
        counted = preamble_sizes(preamble, tokenizer), deferred
        cache.counts.put(key, counted, 150 * (1 + len(deferred)))
    return msgspec.structs.replace(preamble, sizes=counted[0]), counted[1]


def _check[T](field: str, check: Callable[[T], None], value: T) -> None:
    try:
        check(value)
    except FormatError as error:
        raise InvalidInputError(str(error), field=field) from None
