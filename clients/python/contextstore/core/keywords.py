"""Adds "Did you mean …?" to the error for an unknown keyword argument.

Python itself does so only for small misspellings.
"""

import inspect
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from functools import wraps
from typing import Any, cast


def checked_methods[Class: type](cls: Class) -> Class:
    """Decorate a class so that its constructor and public methods reject an unknown keyword
    argument with a "Did you mean …?" hint."""
    for name, method in list(vars(cls).items()):
        if inspect.isfunction(method) and (name == "__init__" or not name.startswith("_")):
            setattr(cls, name, checked_keywords(method))
    return cls


def checked_keywords[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate a function so that an unknown keyword argument raises a `TypeError` that suggests
    the most similar valid name."""
    # Not `inspect.signature`, which evaluates annotations that name classes defined later.
    spec = inspect.getargs(function.__code__)
    names = [name for name in spec.args if name != "self"]
    if spec.varkw or not names:
        return function

    def check(keywords: Mapping[str, Any]) -> None:
        for given in keywords:
            if given not in names:
                (nearest,) = get_close_matches(given.lower(), names, n=1, cutoff=0)
                raise TypeError(
                    f'{function.__qualname__}() has no option "{given}". Did you mean "{nearest}"?'
                    f" The options are: {', '.join(names)}."
                )

    def call(*arguments: Any, **keywords: Any) -> Any:
        check(keywords)
        return function(*arguments, **keywords)

    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)

    # Mocks and web frameworks decide by `iscoroutinefunction` whether to await a function.
    wrapper = call_async if inspect.iscoroutinefunction(function) else call
    return cast(Function, wraps(function)(wrapper))
