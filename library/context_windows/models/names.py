"""Normalizes the names that gateways, clouds, Ollama, Hugging Face and files give to a model.

For example, both of these return "llama-3.1-8b-instruct":

    read_name("us.meta.llama3-1-8b-instruct-v1:0").plain
    read_name("/models/Meta-Llama-3.1-8B-Instruct.gguf").plain
"""

import re
from functools import lru_cache
from typing import NamedTuple

NAME_CHARACTERS_MAX = 200
"""Model names are truncated to this length, because they come from clients and are kept in
caches."""


class Name(NamedTuple):
    """A parsed model name: its normalized forms, and what it reveals about how the model is
    served."""

    plain: str
    """The name as the model's maker writes it, without host, region, date or quantization."""
    dated: str
    """The normalized name including its date or `-latest` suffix, which can affect the context
    size."""
    is_weights: bool
    """Whether the name refers to open weights: a file, a folder, a repository or an Ollama tag."""
    is_ollama: bool
    """Whether the name has an Ollama tag, such as `:8b`, or an Ollama prefix."""
    is_cloud: bool
    """Whether the name refers to Ollama's cloud, as `gpt-oss:120b-cloud` and `ollama_cloud/` do."""


def read_name(name: str) -> Name:
    """Parse and normalize a model name. Any string is accepted; an unrecognised name is only
    converted to lower case."""
    return _read_name(name[:NAME_CHARACTERS_MAX])


def has_known_family(plain: str) -> bool:
    """Whether a normalized name begins with a family of models, such as `claude` or `qwen`."""
    return re.match(_FAMILY, plain) is not None


_FAMILY = (
    "(?:aya|claude|codestral|command|deepseek|devstral|gemini|gemma|glm|gpt|granite|grok|inkling"
    "|kimi|laguna|lfm|llama|magistral|minimax|ministral|mi[sx]tral|muse|nemotron|o[1-9]|olmo|phi"
    "|pixtral|qw[eq]|smollm|tiny-aya|apertus)"
)


_HOST = re.compile(rf"^(?:ft:|(?!{_FAMILY}[^:]*:(?!{_FAMILY}))[a-z_-]+:(?={_FAMILY}|[a-z-]+\.))")


_MAKER = re.compile(
    r"^(?:[a-z0-9-][a-z0-9_-]*(?:_|--))?"
    r"(?:(?:alibaba|anthropic|azure|c4ai|cohere|databricks|deepseek-ai|fw|google|ibm|meta"
    r"|meta-llama|microsoft|mistralai|moonshotai|nvidia|openai)-)*"
    rf"(?={_FAMILY})"
)


_NO_NAME = re.compile(
    r"|snapshots|main|(?:ggml-|pytorch_)?model\b.*|checkpoint-\d+|[0-9a-f]{40}|(?:ud-)?i?q\d.*"
)
"""Matches path components that do not name a model, such as `snapshots` or `model.safetensors`. The
name is then taken from a parent folder."""


_FILE = re.compile(r"(?:-\d{5}-of-\d{5})?\.(?:gguf|safetensors|bin|llamafile)$")


_QUANTIZATION = re.compile(
    r"(?:[-._](?:(?:ud-)?i?q\d(?:_\w{1,40}+)?|b?f16|gguf|awq|gptq|mlx|[48]bit)){1,5}$"
)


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


_DATE = re.compile(r"(?:-\d{4}-?\d{2}-?\d{2}|-latest){1,5}$")


@lru_cache(maxsize=1024)
def _read_name(name: str) -> Name:
    path = re.split(r"[/\\]", name.strip().lower())
    last = next((each for each in reversed(path) if not _NO_NAME.fullmatch(each)), path[-1])
    model, _, tag = _HOST.sub("", last).partition(":")
    has_size = _SIZE_TAG.match(tag) is not None
    is_ollama = has_size or tag == "latest" or path[0].startswith(("ollama", "hf.co"))
    is_cloud = tag.endswith("cloud") or path[0].startswith(("ollama-cloud", "ollama_cloud"))
    model, files = _FILE.subn("", model)
    model, quantizations = _QUANTIZATION.subn("", f"{model}-{tag}" if has_size else model)
    model = _normalized(model, has_version_tag=tag[:1].isdigit() and not has_size)
    is_path = len(path) > 1 and (not name.islower() or path[0] in ("", ".", "..", "~"))
    is_weights = bool(files or quantizations or is_ollama or is_path)
    plain = model if model == "chat-latest" else _DATE.sub("", model) or model
    return Name(plain, model, is_weights, is_ollama, is_cloud)


def _normalized(model: str, has_version_tag: bool) -> str:
    """Remove a host's prefixes and version suffixes, and restore the maker's spelling."""
    model = re.sub(r"^(?:[a-z-]+\.)+(?=[a-z])", "", model.replace("deepseek.", "deepseek-"))
    model = _MAKER.sub("", model)
    if has_version_tag:
        model = re.sub(r"-v?\d$", "", model)  # Bedrock: `-v1:0`
    model = re.sub(r"(?:-v\d)?@(?=\d{8}|\d{4}|latest)", "-", model).partition("@")[0]  # Vertex AI
    for pattern, replacement in _SPELLINGS:
        model = pattern.sub(replacement, model)
    if model.startswith("claude-"):
        # Gateways write `claude-opus-4.5`, and some `claude-4-opus`.
        model = re.sub(r"^claude-([4-9][\d-]*)-([a-z]+)", r"claude-\2-\1", model.replace(".", "-"))
        model = model.removesuffix("-v1")
    return model
