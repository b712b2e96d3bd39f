"""Middleware that gives an agent framework the window of `fit` before every call of the model.

Each module imports its own framework, and nothing else imports these modules. So only the
frameworks that you use need to be installed.
"""

from typing import TypedDict

from context_windows import Cache, ModelProfile, Policy, Tokenizer, fit

NEEDS_WHOLE_HISTORY = (
    "A window needs the whole conversation in each request, so it cannot be used while OpenAI keeps"
    " the conversation. Remove {}, or use no window."
)


class MiddlewareOptions(TypedDict, total=False):
    """The arguments of `fit` that a middleware takes. It gets the others from each call."""

    budget: int | None
    policy: Policy
    trigger_ratio: float | None
    target_ratio: float | None
    model_family: str | None
    model_profile: ModelProfile | None
    tokenizer: Tokenizer | None
    images_max: int | None
    cache_marks: bool
    cache: Cache


def check_options(options: MiddlewareOptions) -> None:
    """Raise the error that `fit` would raise for these options, or `TypeError` for an unknown
    name."""
    if unknown := sorted(options.keys() - MiddlewareOptions.__optional_keys__):
        raise TypeError(f"The middleware has no option {unknown[0]!r}.")
    fit([], model="gpt-5.2", warn=False, **options)  # Any known model will do.
