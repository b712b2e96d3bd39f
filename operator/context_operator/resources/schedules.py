"""Works out from a backup's cron schedule how old the last backup may get before an alert should
fire."""

import re
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import pairwise, takewhile
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

GRACE_S_MIN, GRACE_S_MAX = 10 * 60, 2 * 3600
"""The lower and upper bounds on how many seconds a scheduled backup may be late before an alert
fires. Within these bounds, a backup may be late by the longest interval of its schedule."""

_NAMED = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_UNITS_S = {"h": 3600, "m": 60, "s": 1}
_START = datetime.fromisoformat("2024-01-01")
"""An arbitrary start date for simulating a cron schedule, to find the longest gap between backups.

Alert rules are derived from that gap. A fixed date keeps them from changing over time.
"""

_DAY, _YEARS = timedelta(days=1), timedelta(days=5 * 365)


@lru_cache(maxsize=256)
def backup_age_s_max(schedule: str, time_zone: str = "Etc/UTC") -> int | None:
    """Return how many seconds old the last backup may get before it is overdue, given the cron
    `schedule`. This is the longest gap between two runs, plus time for a backup to finish.

    Returns None if the schedule is invalid or runs less than twice in five years.
    """
    try:
        gap_s = int(_longest_gap_s(schedule.strip(), ZoneInfo(time_zone)))
    except CronSimError, ValueError, ZoneInfoNotFoundError:
        return None
    return gap_s + min(max(gap_s, GRACE_S_MIN), GRACE_S_MAX)


def _longest_gap_s(schedule: str, zone: ZoneInfo) -> float:
    if schedule.startswith("@every "):
        parts = re.findall(r"(?<![\d.])([\d.]+)([hms])", schedule)
        return sum(float(number) * _UNITS_S[unit] for number, unit in parts)
    minute, hour, *date = _NAMED.get(schedule, schedule).replace("?", "*").split()
    # Times and days are independent. Together they could be millions of runs.
    times = _runs(f"{minute} {hour} * * *", _DAY)
    days = _runs(f"0 0 {' '.join(date)}", _YEARS)
    between_days = max(late - early for early, late in pairwise(days)) - (times[-1] - times[0])
    usual = max([between_days, *(late - early for early, late in pairwise(times))])
    hours = sorted({time.hour for time in times})
    runs = [day.replace(hour=hour) for day in days for hour in hours]
    return usual.total_seconds() + _summer_time_s(runs, zone)


def _summer_time_s(runs: list[datetime], zone: ZoneInfo) -> float:
    """Return how much summer time adds to the longest gap between these local times. Kubernetes
    skips a time that does not exist, and runs one that exists twice both times."""
    real = sorted(
        at_s
        for run in runs
        for at_s in {run.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1)}
        if datetime.fromtimestamp(at_s, zone).hour == run.hour
    )
    usual_s = max(late - early for early, late in pairwise(runs)).total_seconds()
    return max(0.0, max(late - early for early, late in pairwise(real)) - usual_s)


def _runs(schedule: str, span: timedelta) -> list[datetime]:
    runs = CronSim(schedule, _START - timedelta(seconds=1))
    return list(takewhile(lambda run: run < _START + span, runs))
