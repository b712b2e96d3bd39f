"""Counts the tokens of text and of message parts, without network access.

Text and reasoning are counted as text, and media by the model's rates. Parts that the AI SDK only
displays cost nothing. A tool result costs the text and media that are actually sent, and tool calls
and results add the model's markup. Any other part is counted as compact JSON, with its binary data
counted separately (see `messages.binary`). The fixed overhead per message is not included.

Invariants:

- A count depends only on the arguments, unless a file is too slow to read.
- Text is never read as a special token, so `<|endoftext|>` from a user is ordinary text.
- No text, however hostile, makes the tokenizer fail or takes more than about 0.4 s per 2²⁰
  characters.

Counting loads the vocabulary if necessary (see `tokenizers`).
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from hashlib import sha256
from json import dumps
from typing import Any, Final, cast

import msgspec

from context_windows.messages.binary import may_have_binary, sent_reasoning, separate
from context_windows.messages.file_stubs import SIGN, base64_chars, find_stubs, with_notes
from context_windows.messages.outputs import contents, may_hold_media
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    MEDIA,
    OTHER,
    PROVIDER_SUMMARY,
    REASONING,
    RESULT,
    TEXT,
    UNSEEN,
    Piece,
    is_hosted,
    part_kind,
    read_part,
    summary_provider,
    without_output,
)
from context_windows.messages.shapes import Part
from context_windows.models.catalog import Model, profile_of
from context_windows.models.profiles import ModelProfile, ToolMarkup
from context_windows.tokens.media import MEDIA_TOKENS_MAX, media_tokens, stub_tokens
from context_windows.tokens.rates import counting_profile, inserted_answer_tokens, reads_reasoning
from context_windows.tokens.tokenizers import short_counter, token_counter
from context_windows.tokens.vocabularies import ESTIMATES

SLICE_CHARS_MAX: Final = 8192
"""The maximum number of characters passed to the tokenizer at once. Longer text is counted in
slices.

tiktoken takes more than linear time on text without word boundaries (0.5 s for 1 MiB of one letter,
0.9 s for random letters), and a million consecutive spaces overflow its regex stack, which panics.
In slices, these texts take 0.2 s, 0.25 s and 0.3 s, and the worst text found (ideographic spaces)
takes 0.4 s.

Slices end at a guaranteed token boundary, so the count is exact. If the second half of a slice has
no such boundary, the slice ends at its full length, and the count may be off by one token.
"""

THREAD_CHARS_MIN: Final = 32 * 1024
"""Text with more characters than this should be counted in a worker thread, so that it does not
block other clients.

Up to this length, counting takes about 1 ms for English and at most about 9 ms for hostile text.
tiktoken releases the GIL while it counts.
"""

REMEMBERED_SLICES_MAX: Final = 16_384
"""How many counts of slices are kept: about 3 MiB, for 80 million characters."""

SUMMARY_FRAME_TOKENS: Final = 80
"""The tokens that Anthropic bills for the text it adds around a `compaction` block."""

ENCRYPTED_CHARS_PER_TOKEN: Final = 5


# Matches up to the last position that is a token boundary in every encoding: after a letter or
# digit, and before whitespace or punctuation. Apostrophes and combining marks are excluded because
# they can continue a word, and some digits because Gemma has tokens such as "²," and "₂)".
_TOKEN_END = re.compile(r".*[^\W_¹²³₁₂](?=[ \n!-&(-/:-@\[-`{-~。，、！？：；])", re.DOTALL)

_slice_counts: dict[tuple[str, bytes], int] = {}
"""The counts of slices by their vocabulary and hash. It holds no text that could need erasing."""


def count_text(tokenizer: str, text: str) -> int:
    """Count the tokens of `text`. Special tokens are read as ordinary characters, and lone
    surrogates count as U+FFFD.

    The result is at most the number of UTF-8 bytes in the text, or twice that if the tokenizer is
    an estimate. Raises UnknownTokenizer.
    """
    if len(text) <= SLICE_CHARS_MAX:
        return short_counter(tokenizer)(text)
    estimate = ESTIMATES.get(tokenizer)
    if estimate is not None:
        return estimate.of(text, count_text(estimate.vocabulary, text))
    # Very long text is counted in a worker thread, where the word-by-word counter would have to
    # wait for the GIL after each new word.
    by_word = len(text) <= THREAD_CHARS_MIN
    count = short_counter(tokenizer) if by_word else partial(_count_slice, tokenizer)
    tokens = start = 0
    while start < len(text):
        end = _slice_end(text, start)
        tokens, start = tokens + count(text[start:end]), end
    return tokens


def _count_slice(vocabulary: str, text: str) -> int:
    """Count a slice of a long text, unless it was counted lately. A long answer is counted at each
    save while it streams, and so are its truncated forms."""
    key = vocabulary, sha256(text.encode(errors="surrogatepass")).digest()
    if (count := _slice_counts.get(key)) is None:
        if len(_slice_counts) >= REMEMBERED_SLICES_MAX:
            _slice_counts.clear()
        count = _slice_counts[key] = token_counter(vocabulary)(text)
    return count


def _slice_end(text: str, start: int) -> int:
    """The end of the slice that begins at `start`, at most `SLICE_CHARS_MAX` characters later."""
    full = start + SLICE_CHARS_MAX
    if full >= len(text):
        return len(text)
    match = _TOKEN_END.match(text, start + SLICE_CHARS_MAX // 2, full + 1)
    return match.end() if match else full


# --- parts ---------------------------------------------------------------------------------------


def count_parts(tokenizer: str, parts: Sequence[Mapping[str, Any]], model: Model = "") -> list[int]:
    """Count the tokens of each part of a message for `model`, in order.

    The chat template's markup for the message is added to the first part with a non-zero count.
    Raises UnknownTokenizer.
    """
    if len(parts) == 1:
        part = parts[0]
        if (
            part["type"] == "text"
            and type(text := part.get("text")) is str
            and len(text) <= SLICE_CHARS_MAX
        ):
            markup = profile_of(model).rates.template.message
            return [short_counter(tokenizer)(text) + markup]
    return _with_markup([count_part(tokenizer, part, model) for part in parts], model)


def _with_markup(counts: list[int], model: Model) -> list[int]:
    """Add the chat template's per-message markup to the first non-zero value in `counts`, which are
    results of `count_part`. Modifies `counts` and returns it."""
    markup = profile_of(model).rates.template.message
    if markup and any(counts):
        counts[counts.index(next(filter(None, counts)))] += markup
    return counts


def count_part(tokenizer: str, part: Mapping[str, Any], model: Model = "") -> int:
    """Count the tokens of one message part for `model`. Raises UnknownTokenizer."""
    if part["type"] == "text" and isinstance(text := part.get("text"), str):
        return count_text(tokenizer, text)
    kind, profile = part_kind(part), counting_profile(tokenizer, model)
    if kind == UNSEEN:
        return 0
    if kind == REASONING:
        return _count_reasoning(tokenizer, part, profile) if reads_reasoning(profile) else 0
    if kind == MEDIA:
        return _count_media(tokenizer, _pieces(part)[0], profile)
    if kind == PROVIDER_SUMMARY:
        maker = summary_provider(part)
        if maker == "anthropic":
            return SUMMARY_FRAME_TOKENS + _count_object(tokenizer, part, profile)
        if profile.provider not in (None, maker):
            return 0  # OpenAI's encrypted summary is not sent to another provider.
    if pieces := _tool_pieces(part, kind):
        return _count_tool(tokenizer, part, pieces, profile)
    return _count_object(tokenizer, part, profile)


def _count_reasoning(tokenizer: str, part: Mapping[str, Any], profile: ModelProfile) -> int:
    """Count a reasoning part as the larger of its text and its encrypted content, since the text
    may be only a summary. A signature counts only if there is no text, because it then contains the
    reasoning."""
    text = sent_reasoning(part)
    if text is None:
        return _count_object(tokenizer, part, profile)
    separated = separate(part)
    chars = max(separated.encrypted_chars, 0 if text.strip() else separated.signature_chars)
    return max(count_text(tokenizer, text), _encrypted_tokens(chars, profile))


def _encrypted_tokens(chars: int, profile: ModelProfile) -> int:
    return max(0, chars - profile.rates.envelope_chars) // ENCRYPTED_CHARS_PER_TOKEN


def _pieces(part: Mapping[str, Any]) -> list[Piece]:
    return read_part(cast(Part, part), {}, 0)


def _tool_pieces(part: Mapping[str, Any], kind: int) -> list[Piece]:
    """The tool call and tool result in a part, as they are read for writing a request. Empty for
    other parts, and for a tool that the provider ran, which is sent back unchanged."""
    if kind not in (CALL, RESULT, CALL_AND_RESULT):
        return []
    pieces = _pieces(part)
    return [] if pieces[0].kind == OTHER or is_hosted(pieces[0]) else pieces


def _count_tool(
    tokenizer: str, part: Mapping[str, Any], pieces: list[Piece], profile: ModelProfile
) -> int:
    results = [piece for piece in pieces if piece.kind == RESULT]
    tokens = sum(_count_output(tokenizer, result, profile) for result in results)
    rates = profile.rates
    if rates.bills_signatures and pieces[0].signature:
        tokens += base64_chars(pieces[0].signature.value) * 2 // 9  # billed: 4.7 characters a token
    if rates.markup is None:
        return tokens + _count_object(tokenizer, without_output(part) if results else part, profile)
    tokens += len(results) * inserted_answer_tokens(profile)
    return tokens + sum(
        _count_markup(tokenizer, piece, rates.markup, rates.template.spaced) for piece in pieces
    )


def _count_output(tokenizer: str, result: Piece, profile: ModelProfile) -> int:
    sent = contents(result)
    if isinstance(sent, str):
        return count_text(
            tokenizer, _compact_json(sent) if profile.rates.template.quotes_results else sent
        )
    return sum(_count_media(tokenizer, piece, profile) for piece in sent)


def _count_media(tokenizer: str, piece: Piece, profile: ModelProfile) -> int:
    """Count the tokens of a media piece, or of a text piece that accompanies or replaces media."""
    cost = piece.text if piece.kind == TEXT else media_tokens(piece.part, piece.media, profile)
    return count_text(tokenizer, cost) if isinstance(cost, str) else cost


def _count_markup(tokenizer: str, piece: Piece, markup: ToolMarkup, spaced: bool) -> int:
    """Count the tokens of a tool call, or of a tool result without its output."""
    tokens = count_text(tokenizer, piece.name)
    if piece.kind == RESULT:
        return tokens + markup.result
    if markup.argument is None or not isinstance(piece.value, dict):
        return tokens + markup.call + _count_value(tokenizer, piece.value, spaced)
    arguments = (
        markup.argument + count_text(tokenizer, name) + _count_value(tokenizer, value, spaced)
        for name, value in piece.value.items()
    )
    return tokens + markup.call + sum(arguments)


def _count_value(tokenizer: str, value: Any, spaced: bool) -> int:
    if isinstance(value, str):
        return count_text(tokenizer, value)
    json = _compact_json(value)
    return count_text(tokenizer, msgspec.json.format(json, indent=0) if spaced else json)


def _count_object(tokenizer: str, part: Mapping[str, Any], profile: ModelProfile) -> int:
    """Count a part as JSON text, with any media and encrypted data in it counted at their own
    rates."""
    json = _compact_json(part)
    if not may_have_binary(json):
        return _count_with_stubs(tokenizer, json, profile)
    separated = separate(part)
    media = sum(_count_media(tokenizer, _pieces(each)[0], profile) for each in separated.media)
    hidden = _encrypted_tokens(separated.encrypted_chars, profile)
    return _count_with_stubs(tokenizer, _compact_json(separated.text), profile) + hidden + media


def _count_with_stubs(tokenizer: str, json: str, profile: ModelProfile) -> int:
    """Count JSON that may contain stubs of stored files in unknown fields. Each file is counted as
    media if its content is media, and otherwise as encrypted data."""
    if SIGN not in json:
        return count_text(tokenizer, json)
    tokens = count_text(tokenizer, with_notes(json, ""))
    for _, stub in find_stubs(json.encode()):
        tokens += stub_tokens(stub, profile) or _encrypted_tokens(stub.base64_chars, profile)
    return min(tokens, MEDIA_TOKENS_MAX)


def count_outputs(
    tokenizer: str, parts: Sequence[Mapping[str, Any]], model: Model = ""
) -> dict[int, int]:
    """Count only the output of each part that holds both a tool call and its result.

    The result maps the part's index to the tokens that clearing its output would remove. Raises
    UnknownTokenizer.
    """
    costs: dict[int, int] = {}
    for position, part in enumerate(parts):
        pieces = _tool_pieces(part, CALL_AND_RESULT) if part_kind(part) == CALL_AND_RESULT else []
        if len(pieces) == 2:
            costs[position] = _count_output(
                tokenizer, pieces[1], counting_profile(tokenizer, model)
            )
    return costs


def is_plain_text(tokenizer: str, part: Mapping[str, Any], model: Model = "") -> bool:
    """Whether the part is text, or a tool result whose string is sent to the model verbatim. The
    cost of such a part is `count_text` of the string plus an amount that does not depend on the
    string."""
    if part["type"] == "text":
        return True
    match _tool_pieces(part, part_kind(part)):
        case [Piece(value=str(text)) as piece] if piece.kind == RESULT and text.strip():
            is_quoted = profile_of(model).rates.template.quotes_results
            return not (is_quoted or may_hold_media(text))
    return False


def distribute(total: int, weights: Sequence[int]) -> list[int]:
    """Split `total` into whole numbers in proportion to `weights`, by the largest remainder method.

    Ties go to earlier positions. If all weights are 0, the shares are equal, and if there are no
    weights, the result is empty. Raises ValueError if `total` or a weight is negative.
    """
    if total < 0 or any(weight < 0 for weight in weights):
        raise ValueError("total and weights must not be negative")
    if not weights:
        return []
    parts = list(weights) if any(weights) else [1] * len(weights)
    weight_sum = sum(parts)
    shares = [total * part // weight_sum for part in parts]
    by_remainder = sorted(
        range(len(parts)), key=lambda position: (-(total * parts[position] % weight_sum), position)
    )
    for position in by_remainder[: total - sum(shares)]:
        shares[position] += 1
    return shares


def _compact_json(value: Any) -> str:
    try:
        return str(msgspec.json.encode(value), "utf-8")
    except UnicodeEncodeError:
        # A lone surrogate. The HTTP layer rejects them, but counting must not fail either.
        text = dumps(value, ensure_ascii=False, separators=(",", ":"))
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
