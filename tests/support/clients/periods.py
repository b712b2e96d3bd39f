"""The starts of periods, which both clients must compute alike."""

import json

from support.machine.environments import ROOT

PERIODS: list[list[str]] = json.loads((ROOT / "clients/typescript/test/periods.json").read_bytes())
"""Each has a period, a time zone, the present time, and the period's start."""
