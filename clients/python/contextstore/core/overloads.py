"""`TypedDict`s for the keyword arguments of `window` and `step`. Those methods have a typing
overload for each SDK format, and these types save repeating the arguments in each."""

from collections.abc import Mapping
from types import EllipsisType
from typing import Any, TypedDict

from contextstore.core.contexts import Instructions, MessageName, Tools
from contextstore.core.responses import Window
from contextstore.policies import Policy


class ReadOptions(TypedDict, total=False):
    """The keyword arguments of every read of a window, and all of `Turn.step`."""

    model: str | None
    model_family: str | None
    budget: int | None
    cache_marks: bool


class WindowOptions(ReadOptions, total=False):
    """The keyword arguments of `Context.window`."""

    if_version: int | None
    at_version: int | None
    for_seq: int | None
    explain: bool
    segments: bool


class StepOptions(ReadOptions, total=False):
    """The keyword arguments of `Context.step`."""

    window: Window | None
    explain: bool
    segments: bool
    message_format: str | None
    if_version: int | None
    if_seq: int | None
    key: str | None
    parent: MessageName | None
    replaces: MessageName | None
    recall: bool | None
    create: bool | None


class ChatSettings(TypedDict, total=False):
    """The options of `Store.context`."""

    model: str | None
    model_family: str | None
    budget: int | None
    tokenizer: str | None
    trigger_ratio: float | None
    target_ratio: float | None
    policy: str | Policy | None
    metadata: Mapping[str, Any] | None
    instructions: Instructions | EllipsisType | None
    tools: Tools | EllipsisType | None
    retention: str | EllipsisType | None
