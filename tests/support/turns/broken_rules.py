"""Plays random chats on the node that this Python has, and prints the rules that they break.

A test runs `main` with the Python of release 0.5. The output is a JSON object with the first
example of each rule.
"""

import json
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from support.turns import call_reference, reference
from support.turns.reference import Broken, Rule
from support.turns.sites import play_on_one_node
from support.turns.workload import RandomChat

SEEDS, ROUNDS = range(3, 1_000, 5), 150
"""Those whose user only asks."""

EXPECTED = {"PAGE", "WINDOW", "EFFECTS", "TWICE"}


def main() -> None:
    RandomChat.has_step_limits = False
    found: dict[str, str] = {}

    def note(condition: object, rule: Rule, sentence: str) -> None:
        """The chat goes on, so that a rule that breaks early hides no other."""
        if not condition:
            found.setdefault(rule, f"seed {seed}: {sentence}")

    with patch.object(reference, "require", note), patch.object(call_reference, "require", note):
        for seed in SEEDS:
            if found.keys() >= EXPECTED:
                break
            # After a broken rule, the references may have lost track.
            with TemporaryDirectory() as folder, suppress(LookupError):
                try:
                    play_on_one_node(Path(folder), seed, ROUNDS)
                except Broken as broken:
                    rule, _, sentence = str(broken).partition(": ")
                    found.setdefault(rule, f"seed {seed}: {sentence}")
    print(json.dumps(found, indent=2))
