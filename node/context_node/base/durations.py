"""Parses and validates durations such as `30s`, `5min`, `1h30m` and `4w`, which appear in
Kubernetes resources, settings and API requests."""

import re
from typing import Final

DURATION_S_MAX: Final = 200 * 365 * 86_400
"""The longest duration supported (200 years). Longer ones are reduced to this, so that date
arithmetic and Kubernetes timers do not overflow."""

DURATION_CHARS_MAX: Final = 64

AGE_UNIT: Final = "(s|min|h|d|w)"
"""The units allowed in a retention period. `m` is excluded, because a user who took it for months
would lose data."""

AGE_HINT: Final = "There is no unit m: write 6min for six minutes, or 180d for six months"
AGE_UNITS: Final = f"a number with s, min, h, d or w, such as 12h or 30d. {AGE_HINT}"

RETENTION_PATTERN: Final = f"^(forever|(0+{AGE_UNIT})*0*[1-9][0-9]*{AGE_UNIT}([0-9]+{AGE_UNIT})*)$"
"""Matches a valid retention period: `forever`, or a duration above zero."""

STORED_RETENTION_PATTERN: Final = f"^(forever|([1-9][0-9]{{0,8}}{AGE_UNIT}){{1,5}})$"
"""Matches a retention period in the normalized form in which it is stored, such as `1h30min` but
not `1h0min`."""

_UNITS_S: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400, "w": 604_800}


def parse_duration_s(text: str) -> int:
    """Convert a valid duration such as `1h30m` to seconds. An empty string gives 0."""
    terms = re.findall(r"(?<![0-9])([0-9]+)([a-z]+)", text)
    return min(sum(int(number) * _UNITS_S[unit] for number, unit in terms), DURATION_S_MAX)


def stored_retention(text: str) -> str:
    """Normalize a retention period for storage, so that `1h0min` becomes `1h`. Invalid text is
    returned unchanged, to be rejected by later validation."""
    if re.fullmatch(STORED_RETENTION_PATTERN, text) or not re.fullmatch(RETENTION_PATTERN, text):
        return text
    left_s, spelled = parse_duration_s(text), ""
    for unit in ("d", "h", "min", "s"):
        count, left_s = divmod(left_s, _UNITS_S[unit])
        spelled += f"{count}{unit}" if count else ""
    return spelled
