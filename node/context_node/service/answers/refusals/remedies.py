"""Works out what a provider's refusal means for the budget and the user. This module is pure."""

import json
from typing import NamedTuple

from context_node.service.answers.content.messages import has_content
from context_node.service.answers.shared.intents import Output
from context_node.state.api.turns import Refusal
from context_windows.preparation.new_messages import NewMessage
from context_windows.refusals import Reading, Reason, TooLong, read_refusal

ANSWER_SHARE, ANSWER_TOKENS_MAX = 0.25, 16_384
"""How much of a limit that an error states is kept free for the answer."""
BLIND_SHARE = 0.6
"""The new budget as a share of the refused window, if the error's numbers do not explain it."""
ROOM_TOKENS_MIN = 500
"""No refusal leaves less than this for messages. So small a window is not what was too large."""
SAFE_SHARE = 0.9
"""How much of a size is used that is known to fit. Our counts are not the provider's."""
RATIO_MAX = 1.5
"""A provider that counts more than this multiple of our tokens has added the answer's ceiling."""
SECOND_ROOM_TOKENS, THIRD_ROOM_TOKENS = 6_000, 1_500
"""The room for messages in a guessed budget, after two failed answers and after more."""

FILTERED = "The content filter of the model's provider has blocked this. Ask in another way."
TOO_LARGE = "The request was too large for the model. Try again, or send a shorter message."
_SENTENCES: dict[Reason | None, str] = {
    "tokens": TOO_LARGE,
    "bytes": TOO_LARGE,
    "filter": FILTERED,
    "file": "The model's provider could not read a file. Send it again, or go on without it.",
}
_PASSING_STATUSES = 408, 409, 429


class Failures(NamedTuple):
    """The answers that were refused for no clear reason since a model has last spoken."""

    answer_count: int
    accepted_tokens: int = 0
    """The size of the window that was answered before them, or 0 if this model has not read it."""


def reading_of(refusal: Refusal) -> Reading:
    return read_refusal(refusal.status, refusal.body)


def refusal_in(output: Output) -> Reading | None:
    """Return the refusal that a write reports, as an error or by a finish reason."""
    if output.refusal is not None:
        return reading_of(output.refusal)
    bodies = [json.dumps({"finish_reason": each}) for each in output.reasons]
    readings = [read_refusal(200, each) for each in bodies]
    return next((each for each in readings if each.reason), None)


def has_spoken(output: Output, draft: NewMessage | None) -> bool:
    """Whether the model has said something that was not refused, in this write or before."""
    if (refusal := refusal_in(output)) and refusal.reason:
        return False
    said = output.messages if draft is None else [*output.messages, draft]
    return any(has_content(each.parts) for each in said)


def lower_budget(stated: TooLong, used_tokens: int, fixed_tokens: int) -> int | None:
    """Return the budget after a refusal of a window with `used_tokens`, or None if less input would
    not help. `fixed_tokens` are those of the instructions and tools."""
    limit, prompt_tokens, answer_tokens, is_total = stated
    least, budget = fixed_tokens + ROOM_TOKENS_MIN, int(used_tokens * BLIND_SHARE)
    if is_total and prompt_tokens and prompt_tokens > used_tokens * RATIO_MAX:
        prompt_tokens, answer_tokens = used_tokens, prompt_tokens - used_tokens
    if limit:
        if not answer_tokens and (prompt_tokens or limit) < limit / 2:
            return None  # The app's ceiling for the answer is too high, by an unknown amount.
        ratio = max(1.0, (prompt_tokens or 0) / max(1, used_tokens))
        explained = int((limit - min(limit * ANSWER_SHARE, ANSWER_TOKENS_MAX)) / ratio)
        if answer_tokens:
            beside_answer = int((limit - answer_tokens) * SAFE_SHARE / ratio)
            if beside_answer < least:
                return None  # That ceiling leaves no room for a window.
            explained = min(explained, beside_answer)
        budget = explained if explained < used_tokens else budget
    budget = max(budget, least)
    return budget if budget < used_tokens else None


def budget_without_ceiling(stated: TooLong, used_tokens: int, fixed_tokens: int) -> int | None:
    """As `lower_budget`, in case that a total has no ceiling for the answer in it, and the provider
    counts far more tokens than we do."""
    return lower_budget(stated._replace(is_total=False), used_tokens, fixed_tokens)


def much_lower_budget(failures: Failures, used_tokens: int, fixed_tokens: int) -> int | None:
    """Return a budget to try after an error that names no cause, or None if the window is small
    already. Each failed answer makes it smaller, so that even a window far above the provider's
    limit costs only a few."""
    budget = used_tokens // 2
    if failures.answer_count > 2:
        budget = min(budget, fixed_tokens + THIRD_ROOM_TOKENS)
    elif failures.answer_count == 2:
        taken_tokens = int(failures.accepted_tokens * SAFE_SHARE)
        budget = min(budget, max(fixed_tokens + SECOND_ROOM_TOKENS, taken_tokens))
    budget = max(budget, fixed_tokens + THIRD_ROOM_TOKENS)
    return budget if budget <= used_tokens * SAFE_SHARE else None


def sentence_for_user(reading: Reading) -> str | None:
    """Say why an answer has failed, without a word of the provider's, which may have secrets."""
    if (sentence := _SENTENCES.get(reading.reason)) or reading.status == 200:
        return sentence
    may_pass = reading.status in _PASSING_STATUSES or reading.status >= 500
    advice = " Try again." if may_pass else ""
    return f"The model's provider has responded with the status {reading.status}.{advice}"
