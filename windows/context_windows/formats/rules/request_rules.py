"""The rules that a request must follow: those of its format, combined with those of its model.

Sources, read on 2026-12-18. By a package that checks it: mistral-common 1.13.1
(`protocol/instruct/validator.py`), google-genai 3.10.0 (`chats.py`), ai 7.1.5
(`validate-model-messages.ts`), types of openai 3.72.0 and anthropic 2.23.0. By documentation:
platform.claude.com "preserved-thinking", "mid-conversation-system-messages" and
"make-tool-calls-async", ai.google.dev "thought-signatures", api-docs.deepseek.com "thinking_mode".
By running them: the chat templates of open models (`make bench NAME=templates`).
"""

import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from hashlib import blake2b
from types import MappingProxyType
from typing import NamedTuple

from context_windows.messages.parts import Piece, Signature, envelope_of
from context_windows.messages.rewrites import Rewrite, is_overtaken
from context_windows.messages.shapes import Message, Part, source_format, string_or_empty
from context_windows.models.catalog import NO_MODEL, Model, model_profile, profile_of
from context_windows.models.profiles import CallIds, ModelProfile, RequestRules, SystemMessages

DEFAULT_NAMESPACE = "functions"
"""That of OpenAI's tools without one. Codex names it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules(RequestRules):
    """The rules for one request, in which the format has decided what the model leaves open."""

    system_messages: SystemMessages = "anywhere"
    call_ids: CallIds = "any"
    model: ModelProfile = NO_MODEL
    is_history: bool = False
    """Whether the messages are written for people to read. They then keep their ids, order and
    speakers, and nothing is added."""
    custom_calls: bool = True
    """False if the request defines all its tools as functions."""
    late_results: bool = False
    """Whether a call whose first result has `status: "running"` takes further results later."""
    images_max: int | None = None
    """The number of images that the model's server takes, if the caller knows it."""


HISTORY = Rules(is_history=True, reasoning_field="reasoning_content")


class _FormatRules(NamedTuple):
    """The rules of a format's own API. `RequestRules` and `Rules` explain the fields."""

    call_ids: CallIds = "unique"
    system_messages: SystemMessages = "anywhere"
    opens_with_user: bool = True
    thinking_bound_to_prefix: bool = True
    calls_need_signature: bool = False
    late_results: bool = False


_BY_FORMAT = {
    "openai": _FormatRules("any", opens_with_user=False, thinking_bound_to_prefix=False),
    "openai-responses": _FormatRules(opens_with_user=False, thinking_bound_to_prefix=False),
    "anthropic": _FormatRules("unique", "first", late_results=True),
    "gemini": _FormatRules(
        "any", "first", thinking_bound_to_prefix=False, calls_need_signature=True
    ),
    "bedrock": _FormatRules("unique", "first"),
    # These frameworks pass a request on to any provider, so they keep the rules of all.
    "ai-sdk": _FormatRules(),
    "ai-sdk-model": _FormatRules(),
    "langchain": _FormatRules(),
}

_OF_ONE_PROVIDER = ("anthropic", "gemini", "bedrock")
"""Formats in which an unknown model is taken to be the provider's, not one with a chat template."""


def find_rules(format: str, model: Model) -> Rules:
    """The rules of a request in this format for this model. For "", they are only the format's."""
    return _find_rules(format, profile_of(model))


@lru_cache(maxsize=256)
def _find_rules(format: str, model: ModelProfile) -> Rules:
    model_rules, api = _model_rules(format, model), _BY_FORMAT[format]
    needs_signature = model_rules.calls_need_signature
    if needs_signature is None or format not in ("openai", "gemini"):
        needs_signature = api.calls_need_signature  # Other SDKs add a stand-in themselves.
    is_bound = model_rules.thinking_bound_to_prefix and api.thinking_bound_to_prefix
    combined = {
        "system_messages": model_rules.system_messages or api.system_messages,
        "call_ids": model_rules.call_ids or api.call_ids,
        "opens_with_user": model_rules.opens_with_user or api.opens_with_user,
        "thinking_bound_to_prefix": is_bound,
        "calls_need_signature": needs_signature,
    }
    rules = Rules(**asdict(model_rules) | combined, model=model, late_results=api.late_results)
    if format == "bedrock":
        return _on_bedrock(rules)
    if format == "openai" and model.is_unidentified:  # OpenAI itself may be behind the name.
        return replace(rules, call_ids="unique_short")
    return rules


def _model_rules(format: str, model: ModelProfile) -> RequestRules:
    """The model's rules, with all that follows from its chat template."""
    rules = model.rules
    if format in _OF_ONE_PROVIDER and not model.is_known:
        return replace(rules, chat_template=False, parallel_calls=True, reasoning_field="")
    if not rules.chat_template:
        return rules
    return replace(
        rules,
        system_messages="first",
        call_ids=rules.call_ids or "unique",
        opens_with_user=True,
        openai_features=False,
        strict_tool_names=False,
    )


def _on_bedrock(rules: Rules) -> Rules:
    """Converse itself adapts ids and turns to a model's template, but cannot add calls to it."""
    return replace(
        rules,
        call_ids="unique_dotted" if rules.call_ids == "unchanged" else "unique",
        system_messages="first",
        strict_tool_names=True,
        chat_template=rules.chat_template and not (rules.tools and rules.parallel_calls),
    )


def request_id(call_ids: CallIds, given: str, before: int) -> str:
    """A call's id for the request, from its own and from how many calls before it had the same: in
    its turn for `any` and `unchanged`, else in the window. So a call keeps its id while the window
    only grows."""
    if before == 0 and _FITS[call_ids](given):
        return given
    digest = blake2b(f"{before}:{given}".encode(), digest_size=8).hexdigest()
    if call_ids == "nine_characters":
        return digest[:9]
    return f"{tool_name(given[:20])}_{digest}"


# 40 characters are OpenAI's limit for chat messages, 64 that of its responses.
_FITS = {
    "any": re.compile(r"[^\s]{1,40}").fullmatch,
    "unique": re.compile(r"[A-Za-z0-9_-]{1,64}").fullmatch,
    "unique_short": re.compile(r"[A-Za-z0-9_-]{1,40}").fullmatch,
    "unchanged": re.compile(r"[^\s]{1,128}").fullmatch,
    "unique_dotted": re.compile(r"[A-Za-z0-9_.:-]{1,64}").fullmatch,
    "nine_characters": re.compile(r"[A-Za-z0-9]{9}").fullmatch,
}


def tool_name(name: str) -> str:
    """A tool's name as all providers accept it: 1 to 64 letters, digits, `_` and `-`."""
    return _clean(name[:64])


def qualified_name(namespace: object, name: str) -> str:
    """The `tool_name` of a tool of OpenAI's responses, where there are no namespaces. If
    `namespace__name` is no such name, it ends with a hash, so that two tools stay apart."""
    if not isinstance(namespace, str) or namespace in ("", DEFAULT_NAMESPACE):
        return tool_name(name)
    joined = f"{namespace}__{name}"
    if tool_name(joined) == joined:
        return joined
    digest = blake2b(joined.encode(), digest_size=4).hexdigest()
    return f"{tool_name(joined[-55:])}_{digest}"


class Target(NamedTuple):
    """For whom messages are arranged."""

    rules: Rules
    rewrites: tuple[Rewrite, ...] = ()
    """Those of the window."""
    format: str = ""
    """Of the request."""
    tool_names: Mapping[str, str] = MappingProxyType({})
    """By call id, for results in a history whose calls are elsewhere."""
    alias: str | None = None
    """The app's own name for the model, under which a server may sign its answers."""
    app_names: Mapping[str, str] = MappingProxyType({})
    """The app's own names of tools, by the names under which a model calls them."""

    @property
    def model(self) -> ModelProfile:
        """The model that gets the request. Its name is empty if the caller has named none."""
        return self.rules.model

    @property
    def is_claude(self) -> bool:
        return self.model.provider == "anthropic" or self.format == "anthropic"

    def may_be_from(self, provider: str) -> bool:
        """Whether the model is this provider's, or no model is named."""
        return not self.model.name or self.model.provider == provider

    @property
    def takes_tool_changes(self) -> bool:
        """Whether Claude's changes of tools can be sent. They need system messages in the middle of
        a conversation. Without a model, the app that wrote them knows best."""
        has_place = not self.model.name or self.rules.system_messages == "before_answer"
        return self.rules.is_history or (self.format == "anthropic" and has_place)

    def _writer(self, message: Message) -> ModelProfile | None:
        """The model that wrote a message, if its metadata says so."""
        writer = message["metadata"].get("model")
        return self._named(writer) if isinstance(writer, str) else None

    def _named(self, name: str) -> ModelProfile:
        return self.model if name == self.alias else model_profile(name)

    def is_other_writer(self, message: Message) -> bool:
        """Whether the message says that another model wrote it."""
        writer = self._writer(message)
        return bool(self.model.name) and writer is not None and writer.name != self.model.name

    def reads(self, signature: Signature, piece: Piece) -> bool:
        """Whether the model accepts the signature of a piece: it is its own, and what stood before
        it still does."""
        if envelope_of(piece):
            is_same_model = self._named(signature.id).name == self.model.name
            return is_same_model and self.format == "openai"
        message = piece.message
        is_bound = self.rules.thinking_bound_to_prefix and signature.provider == "anthropic"
        if is_bound and self._is_before_rewrite(message, piece.position):
            return False
        original_format = source_format(message) or self.format
        is_same_sdk = original_format.removesuffix("-model") == self.format.removesuffix("-model")
        if is_bound and not is_same_sdk:
            return False  # Another SDK writes what stood before it in another way.
        writer = self._writer(message)
        if writer is None:
            return True
        if self.model.name:
            return writer.name == self.model.name
        return writer.provider == signature.provider

    def _is_before_rewrite(self, message: Message, position: int) -> bool:
        """Whether the model wrote a part for a window that has changed before it since, or for one
        without the messages that came while it wrote."""
        return position < message.get("overtaken", 0) or is_overtaken(
            self.rewrites, message["seq"], message.get("window_version")
        )

    def takes(self, part: Part) -> bool:
        """Whether a `custom` part of the AI SDK, such as `anthropic.message_start`, is for the
        model's provider. Packages of others may refuse the whole conversation."""
        provider = string_or_empty(part.get("kind")).partition(".")[0]
        return part["type"] != "custom" or self.may_be_from(provider)

    def shares_tools_with(self, message: Message) -> bool:
        """Whether the tools that the writer's provider ran are the model's provider's too."""
        writer = self._writer(message)
        if not self.model.name:
            return True
        if writer is None:
            return self.model.provider in ("anthropic", "openai")
        return writer.has_maker_of(self.model)


@lru_cache(maxsize=1024)
def _clean(name: str) -> str:
    return re.sub("[^A-Za-z0-9_-]", "_", name) or "_"
