"""What a request must be like for a provider to accept it, as tables: by format, and by model.

Sources, read on 2026-12-18. By a package that checks it: mistral-common 1.13.1
(`protocol/instruct/validator.py`), google-genai 3.10.0 (`chats.py`), ai 7.1.5
(`validate-model-messages.ts`), types of openai 3.72.0 and anthropic 2.23.0. By documentation:
platform.claude.com "preserved-thinking", "mid-conversation-system-messages" and
"make-tool-calls-async", ai.google.dev "thought-signatures", api-docs.deepseek.com "thinking_mode".
By running them: the chat templates of open models (`make bench NAME=templates`).

A model is known by any of its names: those of gateways, clouds, Ollama, Hugging Face and files.

    plain_name("us.meta.llama3-1-8b-instruct-v1:0")        # "llama-3.1-8b-instruct"
    plain_name("/models/Meta-Llama-3.1-8B-Instruct.gguf")  # the same
"""

import re
import tomllib
from collections.abc import Mapping
from fnmatch import fnmatchcase
from functools import lru_cache
from hashlib import blake2b
from importlib import resources
from typing import Any, NamedTuple, TypeVar

import msgspec

T = TypeVar("T")

ANYWHERE, BEGINNING, AFTER_USER, BETWEEN = range(4)
"""Where system text may stand: anywhere; at the beginning, for some in a field of its own; also
behind a user's text; also between what a user said and the answer. Elsewhere it becomes a user's
text."""

ANY_ID, UNIQUE_ID, NINE_CHARACTERS, OWN_ID, DOTTED_ID, SHORT_ID = range(6)
"""How a call's id must be: unique in its turn; unique in the request, of letters, digits, `_` and
`-`; the same, of nine letters and digits; as the model wrote it, because it reads it; unique in
the request, also with `.` and `:`; as `UNIQUE_ID`, within the length that OpenAI's chat takes."""

CACHE_MARKS_MAX = 4
"""Anthropic refuses a request with more `cache_control`, and Bedrock one with more cache points."""


NAME_CHARACTERS_MAX = 200
"""Names come from clients, and are kept in caches."""


class Name(NamedTuple):
    """What a model's name says."""

    plain: str
    """As its maker writes it, without host, region, date and quantization."""
    dated: str
    """The same with its date or `-latest`, on which the size can depend."""
    is_weights: bool
    """Whether it names open weights: as a file, a folder, a repository or a tag."""
    is_ollama: bool
    """Whether it has a tag or the prefix of Ollama."""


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
    free_tool_names: bool = False
    """The AI SDK may send a tool's name as it is. Gemini takes more characters than others."""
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
    "free-tool-names":       {"free_tool_names": True},
    "file-urls":             {"file_urls": True},
    "no-files":              {"files": False},
    "user-first":            {"opens_with_user": True},
    "not-openai":            {"is_openai": False},
    "nine-character-ids":    {"call_ids": NINE_CHARACTERS},
    "reasoning-content":     {"reasoning_field": "reasoning_content"},
    "reasoned-calls":        {"reasoned_calls": True},
    "own-ids":               {"call_ids": OWN_ID},
    "template":              {"alternates": True, "system": BEGINNING, "opens_with_user": True,
                              "is_openai": False},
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

UNKNOWN_RULES = ("unique-ids", "template", "one-call", "may-be-hosted", "reasoning-content")
"""For a name of no known family: any chat template may be behind it."""

_OF_ONE_PROVIDER = ("anthropic", "gemini", "bedrock")
"""Formats whose own rules hold for an unknown model."""


class Model(NamedTuple):
    """What models.toml knows of a model."""

    rules: tuple[str, ...]
    """Names in `BY_MODEL`."""
    context_tokens: int = 0
    """Most tokens of a request, 0 if unknown."""
    answer_tokens: int = 0
    """Most tokens of an answer."""
    tokenizer: str = ""
    """What counts its tokens, by its name in `context_node.tokens`."""
    is_known: bool = False
    """Whether the table has the name. If not, its size is that of the smallest similar model."""
    is_open: bool = False
    """Whether the name is one of open weights, whose server decides the size."""

    @property
    def budget_tokens(self) -> int:
        """What is left for a window if the answer gets its room, at most a quarter."""
        return self.context_tokens - min(self.answer_tokens, self.context_tokens // 4)


def model_named(name: str) -> Model:
    """What is known of a model, by any of its names."""
    return _model_named(name[:NAME_CHARACTERS_MAX])


@lru_cache(maxsize=1024)
def _model_named(given: str) -> Model:
    table = _models()
    model = find_model(given, table)
    limit = table["hosts"].get(given.lower())
    return (
        model if limit is None else model._replace(context_tokens=limit[0], answer_tokens=limit[1])
    )


def find_model(given: str, table: Mapping[str, Any]) -> Model:
    """The model of this name in a table like models.toml, as its maker offers it."""
    name = read_name(given)
    rules = _by_pattern(name.plain, table["rules"])
    tokenizer = _by_pattern(name.plain, table["tokenizers"]) or ""
    size = table["tokens"].get(name.dated)
    weights = _by_pattern(name.dated, table["open"])
    if weights and (size is None or name.is_weights):
        context = _size_in_name(name, weights["tokens"])
        rules = ("unique-ids", *(rules or ()), "template", *weights["rules"])
        return Model(rules, context, context // 4, tokenizer, is_known=True, is_open=True)
    is_known = size is not None or (name.plain in table["tokens"] and not name.is_weights)
    context, answer = size or ((0, 0) if name.is_weights else _smallest_like(name, table))
    if not context:
        rules = ("unique-ids", *rules, "template") if rules else UNKNOWN_RULES
    return Model(tuple(rules or ()), context, answer, tokenizer, is_known)


def media_of(plain: str, table: Mapping[str, list[str]]) -> frozenset[str] | None:
    """The kinds of media that a model reads, by the first pattern that fits. None if none does."""
    fitting = (kinds for pattern, kinds in table.items() if fnmatchcase(plain, pattern))
    return next(map(frozenset, fitting), None)


def _size_in_name(name: Name, tokens: int) -> int:
    """The size of a family, or the lower one that a name such as `phi-3-mini-4k` states."""
    stated = re.search(r"-(\d{1,3})k(?:-|$)", name.plain)
    return min(tokens, max(1, int(stated[1])) * 1024) if stated else tokens


def _smallest_like(name: Name, table: Mapping[str, Any]) -> tuple[int, int]:
    """The size for a name that the table lacks: the smallest of the names that have the most words
    in common with it, at least two, and of the patterns that fit it. (0, 0) if there are none."""
    similar: list[list[int]] = []
    beginning = name.dated
    while "-" in beginning and not similar:
        similar = [
            size for each, size in table["tokens"].items() if f"{each}-".startswith(f"{beginning}-")
        ]
        beginning = beginning.rpartition("-")[0]
    similar += [size for each, size in table["newer"].items() if fnmatchcase(name.plain, each)]
    context, answer = min(similar, key=lambda size: (size[0], -size[1]), default=(0, 0))
    return context, answer


def _by_pattern(name: str, table: Mapping[str, T]) -> T | None:
    """The entry with the longest pattern that fits."""
    patterns = [pattern for pattern in table if fnmatchcase(name, pattern)]
    return table[max(patterns, key=len)] if patterns else None


@lru_cache(maxsize=1)
def _models() -> dict[str, Any]:
    return tomllib.loads(resources.files(__package__).joinpath("models.toml").read_text("utf-8"))


def find_rules(format: str, model: str) -> ModelRules:
    """The rules of a request for a model, by any of its names. Without one (""), the format's."""
    return _find_rules(format, model[:NAME_CHARACTERS_MAX])


@lru_cache(maxsize=256)
def _find_rules(format: str, model: str) -> ModelRules:
    plain = read_name(model).plain
    media = media_of(plain, _models()["media"])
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


@lru_cache(maxsize=1024)
def _clean(name: str) -> str:
    return re.sub("[^A-Za-z0-9_-]", "_", name) or "_"


# --- the many names of one model ----------------------------------------------------------------


def plain_name(name: str) -> str:
    """A model's name as its maker writes it, without region, date and the like:
    `us.anthropic.claude-opus-4-5-20251101-v1:0` and `anthropic/claude-opus-4-5` are one."""
    return read_name(name).plain


def read_name(name: str) -> Name:
    """Any text is a name. One that cannot be read stays as it is, in lower case."""
    return _read_name(name[:NAME_CHARACTERS_MAX])


_FAMILY = (
    "(?:aya|claude|codestral|command|deepseek|devstral|gemini|gemma|glm|gpt|granite|grok|inkling"
    "|kimi|laguna|lfm|llama|magistral|minimax|ministral|mi[sx]tral|muse|nemotron|o[1-9]|olmo|phi"
    "|pixtral|qw[eq]|smollm|tiny-aya|apertus)"
)
_HOST = re.compile(rf"^(?:ft:|(?!{_FAMILY}[^:]*:(?!{_FAMILY}))[a-z_-]+:(?={_FAMILY}|[a-z-]+\.))")
_MAKER = re.compile(
    r"^(?:(?:alibaba|anthropic|azure|c4ai|cohere|databricks|deepseek-ai|fw|google|ibm|meta"
    r"|meta-llama|microsoft|mistralai|moonshotai|nvidia|openai)-|[a-z0-9-]+(?:_|--))+"
    rf"(?={_FAMILY})"
)
_NO_NAME = re.compile(
    r"|snapshots|main|(?:ggml-|pytorch_)?model\b.*|checkpoint-\d+|[0-9a-f]{40}|(?:ud-)?i?q\d.*"
)
"""Files and folders inside the folder that has a model's name."""
_FILE = re.compile(r"(?:-\d{5}-of-\d{5})?\.(?:gguf|safetensors|bin|llamafile)$")
_QUANTIZATION = re.compile(r"(?:[-._](?:(?:ud-)?i?q\d(?:_\w+)?|b?f16|gguf|awq|gptq|mlx|[48]bit))+$")
_SIZE_TAG = re.compile(r"(?:\d+x|e)?[\d.]+[bmt](?:-|$)")
_SPELLINGS = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(?<=\d)[p_](?=\d)", "."),  # Fireworks: `qwen2p5`
        (r"_", "-"),
        (r"^(llama|gemma|phi|glm|granite|olmo)-?v?(?=\d)", r"\1-"),
        (r"^qwen-(?=\d(?:\.\d+)?(?:-|$))", "qwen"),
        (r"^qwen([23])(?=[5-9]-)", r"qwen\1."),
        (r"^(llama-3|qwen[1-3]|glm-[45]|granite-[34])-(\d)(?=v?-|v?$)", r"\1.\2"),  # Bedrock
        (r"^deepseek-?(?=[rv]\d)", "deepseek-"),
    )
]
_DATE = re.compile(r"(?:-\d{4}-?\d{2}-?\d{2}|-latest)+$")


@lru_cache(maxsize=1024)
def _read_name(name: str) -> Name:
    path = re.split(r"[/\\]", name.strip().lower())
    last = next((each for each in reversed(path) if not _NO_NAME.fullmatch(each)), path[-1])
    model, _, tag = _HOST.sub("", last).partition(":")
    has_size = _SIZE_TAG.match(tag) is not None
    is_ollama = has_size or tag == "latest" or path[0].startswith(("ollama", "hf.co"))
    model, files = _FILE.subn("", model)
    model, quantizations = _QUANTIZATION.subn("", f"{model}-{tag}" if has_size else model)
    model = re.sub(r"^(?:[a-z-]+\.)+(?=[a-z])", "", model.replace("deepseek.", "deepseek-"))
    model = _MAKER.sub("", model)
    if tag[:1].isdigit() and not has_size:
        model = re.sub(r"-v?\d$", "", model)  # Bedrock: `-v1:0`
    model = re.sub(r"(?:-v\d)?@(?=\d{8}|\d{4}|latest)", "-", model).partition("@")[0]  # Vertex AI
    for pattern, replacement in _SPELLINGS:
        model = pattern.sub(replacement, model)
    if model.startswith("claude-"):
        # Gateways write `claude-opus-4.5`, and some `claude-4-opus`.
        model = re.sub(r"^claude-([4-9][\d-]*)-([a-z]+)", r"claude-\2-\1", model.replace(".", "-"))
        model = model.removesuffix("-v1")
    is_path = len(path) > 1 and (not name.islower() or path[0] in ("", ".", "..", "~"))
    is_weights = bool(files or quantizations or is_ollama or is_path)
    plain = model if model == "chat-latest" else _DATE.sub("", model) or model
    return Name(plain, model, is_weights, is_ollama)
