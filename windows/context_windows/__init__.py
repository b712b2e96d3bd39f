"""Fits a conversation into a model's token budget, as a request that the model accepts.

    from context_windows import fit

    window = fit(messages, model="gpt-5.2", budget=32_000)
    answer = openai.chat.completions.create(model="gpt-5.2", **window)

`fit`, `count` and `convert` need no server and no network, and may be called from any thread and
in a forked process. The names below are the public interface. The subpackages are shared with the
server of Context Store, and may change with any release.
"""

from context_windows.api.cache import CACHE, Cache
from context_windows.api.functions import FitWarning, convert, count, fit
from context_windows.api.results import FittedWindow, Omission
from context_windows.errors import ApiError, InvalidPolicy, InvalidRequest, Unprocessable

__all__ = [
    "CACHE",
    "ApiError",
    "Cache",
    "FitWarning",
    "FittedWindow",
    "InvalidPolicy",
    "InvalidRequest",
    "Omission",
    "Unprocessable",
    "convert",
    "count",
    "fit",
]
