"""What a request must be like for a provider to accept it, as tables: by format, and by model.

Sources, read on 2026-12-18. By a package that checks it: mistral-common 1.13.1
(`protocol/instruct/validator.py`), google-genai 3.10.0 (`chats.py`), ai 7.1.5
(`validate-model-messages.ts`), types of openai 3.72.0 and anthropic 2.23.0. By documentation:
platform.claude.com "preserved-thinking", "mid-conversation-system-messages" and
"make-tool-calls-async", ai.google.dev "thought-signatures", api-docs.deepseek.com "thinking_mode".
By running them: the chat templates of open models (`make bench NAME=templates`).
"""

import re
from functools import lru_cache
from hashlib import blake2b
from typing import Any

import msgspec

from context_windows.models.catalog import (
    UNKNOWN_RULES,
    media_of,
    model_named,
    model_table,
)
from context_windows.models.names import (
    NAME_CHARACTERS_MAX,
    read_name,
)

ANYWHERE, BEGINNING, AFTER_USER, BETWEEN = range(4)
"""Where system text may stand: anywhere; at the beginning, for some in a field of its own; also
behind a user's text; also between what a user said and the answer. Elsewhere it becomes a user's
text."""

ANY_ID, UNIQUE_ID, NINE_CHARACTERS, OWN_ID, DOTTED_ID, SHORT_ID = range(6)
"""How a call's id must be: unique in its turn; unique in the request, of letters, digits, `_` and
`-`; the same, of nine letters and digits; as the model wrote it, because it reads it; unique in
the request, also with `.` and `:`; as `UNIQUE_ID`, within the length that OpenAI's chat takes."""

DEFAULT_NAMESPACE = "functions"
"""That of OpenAI's tools without one. Codex names it."""

CACHE_MARKS_MAX = 4
"""Anthropic refuses a request with more `cache_control`, and Bedrock one with more cache points."""


class ModelRules(msgspec.Struct, frozen=True):
    """One line of the table. The defaults are the mildest: what most providers accept."""

    is_history: bool = False
    """Not a request but a page for people: it keeps ids, order and speakers, and adds nothing."""
    model: str = ""
    """The plain name of the model, "" if the request names none."""
    system: int = ANYWHERE
    call_ids: int = ANY_ID
    opens_with_user: bool = False
    """The first message must be a user's."""
    is_openai: bool = True
    """What only OpenAI has is known: the role `developer` and custom tools."""
    custom_calls: bool = True
    """False if the request defines all its tools as functions."""
    late_results: bool = False
    """A call whose first result says `status: "running"` takes further ones, where they come."""
    reasoning_field: str = ""
    """The member of an OpenAI chat message that carries reasoning back, if the model wants it."""
    reasoned_calls: bool = False
    """A call without that member is refused, also if another model made the call."""
    files: bool = True
    """A user's message can hold documents in OpenAI's part `file`. Mistral has `document_url`."""
    file_urls: bool = False
    """A document can lie at a URL."""
    media: frozenset[str] | None = None
    """The kinds of `Media` that the model reads. None if that is unknown."""
    images_max: int | None = None
    """The number of images that the model's server takes, if the caller knows it."""
    strict_tool_names: bool = True
    """A tool's name must be 1 to 64 letters, digits, `_` and `-`."""
    bound_thinking: bool = False
    """Signed thinking is refused if anything before it has changed since."""
    signed_calls: bool = False
    """The first call of each step needs a signature."""
    calls_follow_user: bool = False
    """A call is refused behind a model's message without calls."""
    media_in_results: bool = True
    """The AI SDK's package puts media of a result where the provider takes it."""
    named_calls: bool = True
    """Calls and results can have ids. Gemini before 3 refuses them, and goes by order."""
    alternates: bool = False
    """One system message, then a user and the model in turns, each with one text: the shape that
    all chat templates take. The next five say what some need besides."""
    system_prompt: bool = True
    """The template prints a system message in every request."""
    tools: bool = True
    """The template prints calls and results."""
    parallel_calls: bool = True
    """The template prints several calls of one message."""
    text_with_calls: bool = True
    """The template prints the text of a message that has calls."""
    text_before_calls: bool = True
    """The template takes a message with calls right behind one with text."""
    may_be_hosted: bool = False
    """A provider may be behind the name, who wants a signed turn back in one message."""


HISTORY = ModelRules(is_history=True, reasoning_field="reasoning_content")

# fmt: off
BY_FORMAT = {
    "openai":           ModelRules(),
    "openai-responses": ModelRules(call_ids=UNIQUE_ID),
    "anthropic":        ModelRules(call_ids=UNIQUE_ID, system=BEGINNING,
                                   opens_with_user=True, late_results=True, bound_thinking=True),
    "gemini":           ModelRules(system=BEGINNING, opens_with_user=True, signed_calls=True),
    "bedrock":          ModelRules(call_ids=UNIQUE_ID, system=BEGINNING,
                                   opens_with_user=True, bound_thinking=True),
    # These go on to any provider, so they keep the rules of all.
    "ai-sdk":           ModelRules(call_ids=UNIQUE_ID, opens_with_user=True, bound_thinking=True),
    "ai-sdk-model":     ModelRules(call_ids=UNIQUE_ID, opens_with_user=True, bound_thinking=True),
    "langchain":        ModelRules(call_ids=UNIQUE_ID, opens_with_user=True, bound_thinking=True),
}

BY_MODEL: dict[str, dict[str, Any]] = {
    # name of a rule in models.toml: what it changes
    "system-after-user":     {"system": AFTER_USER},
    "system-first":          {"system": BEGINNING},
    "free-tool-names":       {"strict_tool_names": False},
    "file-urls":             {"file_urls": True},
    "no-files":              {"files": False},
    "user-first":            {"opens_with_user": True},
    "not-openai":            {"is_openai": False},
    "nine-character-ids":    {"call_ids": NINE_CHARACTERS},
    "reasoning-content":     {"reasoning_field": "reasoning_content"},
    "reasoned-calls":        {"reasoned_calls": True},
    "own-ids":               {"call_ids": OWN_ID},
    "template":              {"alternates": True, "system": BEGINNING, "opens_with_user": True,
                              "is_openai": False, "strict_tool_names": False},
    "unique-ids":            {"call_ids": UNIQUE_ID},
    "no-system-prompt":      {"system_prompt": False},
    "may-be-hosted":         {"may_be_hosted": True},
    "no-tools":              {"tools": False},
    "one-call":              {"parallel_calls": False},
    "calls-alone":           {"text_with_calls": False},
    "no-text-before-calls":  {"text_before_calls": False},
    "system-between":        {"system": BETWEEN},
    "free-thinking":         {"bound_thinking": False},
    "unsigned-calls":        {"signed_calls": False},
    "no-call-ids":           {"named_calls": False},
    "calls-after-user":      {"calls_follow_user": True},
    "text-in-results":       {"media_in_results": False},
}
# fmt: on

MISTRAL_MODELS = (
    *("mistral", "ministral", "magistral", "pixtral", "devstral", "codestral", "voxtral"),
    *("mixtral", "open-mi"),
)
"""Beginnings of their plain names."""


_OF_ONE_PROVIDER = ("anthropic", "gemini", "bedrock")
"""Formats whose own rules hold for an unknown model."""


def find_rules(format: str, model: str) -> ModelRules:
    """The rules of a request for a model, by any of its names. Without one (""), the format's."""
    return _find_rules(format, model[:NAME_CHARACTERS_MAX])


@lru_cache(maxsize=256)
def _find_rules(format: str, model: str) -> ModelRules:
    plain = read_name(model).plain
    media = media_of(plain, model_table()["media"])
    rules = msgspec.structs.replace(BY_FORMAT[format], model=plain, media=media)
    if format == "openai" and plain.startswith("gemini"):
        rules = msgspec.structs.replace(rules, signed_calls=True)
    names = model_named(model).rules if model else ("free-tool-names",)
    if format in _OF_ONE_PROVIDER and not model_named(model).is_known:
        names = tuple(name for name in names if name not in UNKNOWN_RULES)
    for name in names:
        rules = msgspec.structs.replace(rules, **BY_MODEL[name])
    if format == "bedrock":
        return _on_bedrock(rules)
    if rules.may_be_hosted and format == "openai":
        rules = msgspec.structs.replace(rules, call_ids=SHORT_ID)
    if rules.reasoning_field and read_name(model).is_ollama:
        return msgspec.structs.replace(rules, reasoning_field="reasoning")
    return rules


def _on_bedrock(rules: ModelRules) -> ModelRules:
    """Converse fits ids and turns to a model's template itself. It cannot add calls to one."""
    return msgspec.structs.replace(
        rules,
        call_ids=DOTTED_ID if rules.call_ids == OWN_ID else UNIQUE_ID,
        system=BEGINNING,
        alternates=rules.alternates and not (rules.tools and rules.parallel_calls),
    )


def request_id(call_ids: int, given: str, before: int) -> str:
    """A call's id for the request, from its own and from how many calls before it had the same: in
    its turn for `ANY_ID` and `OWN_ID`, else in the window. So a call keeps its id while the window
    only grows."""
    if before == 0 and _FITS[call_ids](given):
        return given
    digest = blake2b(f"{before}:{given}".encode(), digest_size=8).hexdigest()
    if call_ids == NINE_CHARACTERS:
        return digest[:9]
    return f"{tool_name(given[:20])}_{digest}"


# 40 characters are OpenAI's limit for chat messages, 64 that of its responses.
_FITS = {
    ANY_ID: re.compile(r"[^\s]{1,40}").fullmatch,
    UNIQUE_ID: re.compile(r"[A-Za-z0-9_-]{1,64}").fullmatch,
    SHORT_ID: re.compile(r"[A-Za-z0-9_-]{1,40}").fullmatch,
    OWN_ID: re.compile(r"[^\s]{1,128}").fullmatch,
    DOTTED_ID: re.compile(r"[A-Za-z0-9_.:-]{1,64}").fullmatch,
    NINE_CHARACTERS: re.compile(r"[A-Za-z0-9]{9}").fullmatch,
}


def tool_name(name: str) -> str:
    """A tool's name as all providers accept it: 1 to 64 letters, digits, `_` and `-`."""
    return _clean(name[:64])


def qualified_name(namespace: object, name: str) -> str:
    """The `tool_name` of a tool of OpenAI's responses, where there are no namespaces. If
    `namespace__name` is no such name, it ends with a hash, so that two tools stay apart."""
    if not isinstance(namespace, str) or namespace in ("", DEFAULT_NAMESPACE):
        return tool_name(name)
    whole = f"{namespace}__{name}"
    if tool_name(whole) == whole:
        return whole
    digest = blake2b(whole.encode(), digest_size=4).hexdigest()
    return f"{tool_name(whole[-55:])}_{digest}"


@lru_cache(maxsize=1024)
def _clean(name: str) -> str:
    return re.sub("[^A-Za-z0-9_-]", "_", name) or "_"
