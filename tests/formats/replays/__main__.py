"""`make bench NAME=acceptance`: gives the windows of many conversations to the validators of
`formats.validators`.

Prints how many windows each format had and how many were refused. Exits with 1 if there was one.
"""

import argparse
import json
import sys
from collections import Counter
from pathlib import Path

from tqdm import tqdm  # type: ignore[import-untyped]

from formats import validators
from formats.replays import ValidationRun, read_made_up, read_real
from formats.replays.shrinking import shrunk
from formats.replays.talks import Origin, Talk
from formats.replays.validation import Rejection, problem_kind
from formats.validators import validate_all
from support.formats.datasets import read_conversations, tau_bench

KINDS_SHOWN_MAX = 20


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("--full", action="store_true", help="all real ones, 100,000 made-up ones")
    parser.add_argument("--real", type=int, help="number of recorded conversations")
    parser.add_argument("--data", type=Path, help="their file; default: tau-bench's, downloaded")
    parser.add_argument("--made-up", type=int, help="number of made-up conversations")
    parser.add_argument("--first", type=int, default=0, help="seed of the first made-up one")
    arguments = parser.parse_args()
    real, made_up = (200, 100_000) if arguments.full else (10, 3_000)
    real = real if arguments.real is None else arguments.real
    made_up = made_up if arguments.made_up is None else arguments.made_up
    recorded = read_conversations(arguments.data or tau_bench())[:real] if real else []
    validators.install()
    validation = ValidationRun()
    read_real(tqdm(recorded, "recorded", disable=None), validation)
    seeds = range(arguments.first, arguments.first + made_up)
    read_made_up(tqdm(seeds, "made up", disable=None), validation)
    validation.close()
    print(validation.table())
    if validation.rejections:
        report(validation.rejections)
        sys.exit(1)


def report(rejections: list[Rejection]) -> None:
    """Print the kinds of rejections, most frequent first, each with its shortest example."""
    for kind, count in Counter(each.kind for each in rejections).most_common(KINDS_SHOWN_MAX):
        examples = [each for each in rejections if each.kind == kind]
        example = min(examples, key=lambda each: len(each.origin.talk.messages))
        origin = smallest(example)
        print(f"\n{count} × {kind[0]}, {origin.model}: {example.problem}")
        print(f"budget {origin.talk.token_budget}, {origin.talk.policy}")
        for message in origin.talk.messages:
            print(f"  {json.dumps(message, ensure_ascii=False)}")
        print(f"  => {json.dumps(origin.window().body, ensure_ascii=False)}")


def smallest(rejection: Rejection) -> Origin:
    origin: Origin = rejection.origin

    def is_refused(talk: Talk) -> bool:
        try:
            window = origin._replace(talk=talk).window()
        except AssertionError, LookupError:  # no app makes such messages
            return False
        problems = validate_all([window])[0]
        return bool(problems) and problem_kind(problems[0]) == problem_kind(rejection.problem)

    return origin._replace(talk=shrunk(origin.talk, is_refused))


if __name__ == "__main__":
    main()
