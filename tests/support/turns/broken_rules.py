"""Plays random chats on the node that this Python has, and prints the rules that they break.

A test runs `main` with the Python of release 0.5. The output is a JSON object with the first
example of each rule.
"""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

from support.turns.reference import Broken
from support.turns.sites import play_on_one_node

SEEDS, ROUNDS = 40, 150


def main() -> None:
    found: dict[str, str] = {}
    for seed in range(SEEDS):
        with TemporaryDirectory() as folder:
            try:
                play_on_one_node(Path(folder), seed, ROUNDS)
            except Broken as broken:
                rule, _, sentence = str(broken).partition(": ")
                found.setdefault(rule, f"seed {seed}: {sentence}")
    print(json.dumps(found, indent=2))
