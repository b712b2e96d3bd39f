"""The options that the config of every strategy accepts."""

import msgspec

from context_windows.errors import InvalidPolicyError
from context_windows.messages.compression import Compression

KEEP_FIRST_MAX = 100
COUNT_MAX = 1_000_000_000


class SkipPartsOption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The option `skip_parts`, which removes parts of certain types from old messages."""

    kinds: list[str]
    """The types of the parts to remove, or prefixes of those types."""
    keep_last: int = 0
    """The number of newest messages from which no parts are removed."""

    def check(self, field: str) -> None:
        if not self.kinds:
            raise InvalidPolicyError(
                f"{field}.kinds must name at least one part type.", field=f"{field}.kinds"
            )
        check_names(self.kinds, f"{field}.kinds")
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")


class ClearMediaOption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The option `clear_media`, which replaces old images and other media with a short note."""

    keep_last: int = 3
    """The number of newest message parts with media that keep their media."""

    def check(self, field: str) -> None:
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")


class ClearToolResultsOption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The option `clear_tool_results`, which replaces old tool results with a placeholder."""

    keep_last: int = 3
    """The number of newest tool results that are not cleared."""
    exclude_tools: list[str] = []
    """The names of the tools whose results are never cleared."""
    clear_at_least: int = 0
    """The minimum number of tokens that clearing must save. Otherwise nothing is cleared."""

    def check(self, field: str) -> None:
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")
        check_range(self.clear_at_least, 0, COUNT_MAX, f"{field}.clear_at_least")
        check_names(self.exclude_tools, f"{field}.exclude_tools")


class StrategyConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings that all strategies accept. Setting `clear_media` or `clear_tool_results` to
    true enables that option with its defaults."""

    keep_first: int = 0
    """The number of messages at the start of the conversation that are never evicted, from 0 to
    100. System messages are not counted."""
    keep_question: bool = False
    """Whether to truncate the messages of `keep_first` before the last user message. By default the
    last user message is truncated first, because it may be the output of a command."""
    identifiers: bool = False
    """Whether the window keeps a list of the identifiers, such as ids and paths, from removed
    messages."""
    compress: Compression | None = None
    """How the JSON in tool results is compressed in the window, or None for no compression."""
    skip_parts: SkipPartsOption | None = None
    clear_media: bool | ClearMediaOption = False
    clear_tool_results: bool | ClearToolResultsOption = False


def check_range(value: float | None, low: float, high: float, field: str) -> None:
    """Raise `InvalidPolicyError` for `field` unless the value is None or in [low, high]."""
    if value is not None and not low <= value <= high:
        raise InvalidPolicyError(
            f"{field} must be from {low:,} to {high:,}, not {value}.", field=field
        )


def check_names(values: list[str], field: str) -> None:
    """Raise `InvalidPolicyError`, naming `field`, if there are more than 256 names, or if a name is
    empty or longer than 256 characters."""
    if len(values) > 256 or any(not value or len(value) > 256 for value in values):
        raise InvalidPolicyError(
            f"{field} takes up to 256 non-empty names of at most 256 characters.", field=field
        )
