"""Lets periodic checks share their wake-ups, as Linux's `round_jiffies` does.

Waking a sleeping process costs more than most checks, and an idle node has over a dozen of them.
"""

import asyncio


def coalesced(interval_s: float) -> float:
    """Return the seconds until a multiple of `interval_s` on the event loop's clock.

    The result is within half an interval of `interval_s`, and a loop that sleeps for it keeps that
    period. Do not use it for Raft's ticks: nodes that tick together split their votes.
    """
    return 1.5 * interval_s - (asyncio.get_running_loop().time() + interval_s / 2) % interval_s
