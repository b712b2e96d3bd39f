"""The options that the config of every strategy takes."""

import msgspec

from context_windows.errors import InvalidPolicyError
from context_windows.messages.compression import Compression

KEEP_FIRST_MAX = 100
COUNT_MAX = 1_000_000_000


class SkipPartsOption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Leaves parts out of old messages."""

    kinds: list[str]
    """Prefixes of the part types to leave out."""
    keep_last: int = 0
    """Number of newest messages that stay whole."""

    def check(self, field: str) -> None:
        if not self.kinds:
            raise InvalidPolicyError(
                f"{field}.kinds must name at least one part type.", field=f"{field}.kinds"
            )
        check_names(self.kinds, f"{field}.kinds")
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")


class ClearMediaOption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Replaces old media with a note."""

    keep_last: int = 3
    """Number of newest parts with media that stay."""

    def check(self, field: str) -> None:
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")


class ClearToolResultsOption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Replaces old results of tools with a placeholder."""

    keep_last: int = 3
    """Number of newest results that stay."""
    exclude_tools: list[str] = []
    """The tools whose results stay."""
    clear_at_least: int = 0
    """Nothing is cleared if that gains fewer tokens."""

    def check(self, field: str) -> None:
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")
        check_range(self.clear_at_least, 0, COUNT_MAX, f"{field}.clear_at_least")
        check_names(self.exclude_tools, f"{field}.exclude_tools")


class StrategyConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings that all strategies have. An option that is true has its defaults."""

    keep_first: int = 0
    """Number of first messages that stay, without system messages; [0, 100]."""
    keep_question: bool = False
    """Whether the last user message is a question, which is cut only after the first messages."""
    identifiers: bool = False
    """Whether the window keeps a list of the identifiers in what has left it."""
    compress: Compression | None = None
    """How the results of tools are compressed in the window."""
    skip_parts: SkipPartsOption | None = None
    clear_media: bool | ClearMediaOption = False
    clear_tool_results: bool | ClearToolResultsOption = False


def check_range(value: float | None, low: float, high: float, field: str) -> None:
    """Raises `InvalidPolicyError` for a value of this field that is set and not in [low, high]."""
    if value is not None and not low <= value <= high:
        raise InvalidPolicyError(
            f"{field} must be from {low:,} to {high:,}, not {value}.", field=field
        )


def check_names(values: list[str], field: str) -> None:
    """Raises `InvalidPolicyError` for too many names, or for one that is empty or too long."""
    if len(values) > 256 or any(not value or len(value) > 256 for value in values):
        raise InvalidPolicyError(
            f"{field} takes up to 256 non-empty names of at most 256 characters.", field=field
        )
