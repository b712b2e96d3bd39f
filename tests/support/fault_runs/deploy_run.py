"""Kills an app's three workers in turn and then rolls them, while their answers use tools."""

import json
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

from contextstore import Store
from support.fault_runs.deploy_worker import WORDS
from support.machine.waiting import wait_until

WORKER = Path(__file__).with_name("deploy_worker.py")
WAYS = {
    "async": [sys.executable, str(WORKER), "async"],
    "sync": [sys.executable, str(WORKER), "sync"],
    "typescript": ["node", str(WORKER.with_suffix(".mjs")), "respond"],
}
"""The command of each kind of worker. The workers of one app have the same language, and those in
TypeScript need the built client."""

ASKING_S = 6.0
"""A wave of questions is spread over this time, so that a fault finds answers at every step."""


@dataclass
class Report:
    """What became of the answers."""

    outcomes: Counter[str] = field(default_factory=Counter)
    resumed_s: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """For kills and handovers: the seconds until another worker went on with each answer."""


class DeployRun:
    """`play` raises if an answer is lost, pays twice, or has two writers."""

    def __init__(self, folder: Path, urls: Sequence[str], ways: Sequence[str]) -> None:
        self._urls, self._ways, self._journal = ",".join(urls), ways, folder / "journal"
        self._workers: dict[int, subprocess.Popen[str]] = {}
        self._ended: dict[int, tuple[str, float]] = {}
        """How and when each worker's process was ended, by its pid."""

    def play(self, answers: int) -> Report:
        """Ask `answers` questions before each of the three kills, and before the roll."""
        chats: list[str] = []
        try:
            with Store(self._urls) as store:
                for number in range(3):
                    self._start(number)
                for wave in range(4):
                    chats += self._ask([f"deploy-{wave}-{at}" for at in range(answers)])
                    for number in range(3) if wave == 3 else [wave]:
                        self._replace(number, "handover" if wave == 3 else "kill")
                    self._wait_for_endings(store, len(chats))
                return self._check(store, chats)
        finally:
            for worker in self._workers.values():
                worker.kill()
                worker.communicate()

    def _start(self, number: int) -> None:
        command = [*WAYS[self._ways[number % len(self._ways)]], self._urls, str(self._journal)]
        worker = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._workers[number] = worker
        assert worker.stdout is not None and worker.stdout.readline() == "ready\n"

    def _ask(self, chats: list[str]) -> list[str]:
        for index, chat in enumerate(chats):
            print(chat, file=self._workers[index % 3].stdin, flush=True)
            time.sleep(ASKING_S / len(chats))
        wait_until(lambda: {*chats} <= self._notes().keys(), "all answers to begin", every_s=0.1)
        return chats

    def _replace(self, number: int, how: str) -> None:
        worker = self._workers[number]
        self._ended[worker.pid] = how, time.time()
        worker.kill() if how == "kill" else worker.terminate()
        worker.wait(60)
        worker.communicate()
        self._start(number)

    def _wait_for_endings(self, store: Store, count: int) -> None:
        def has_ended() -> bool:
            chats = store.list_page(prefix="deploy-", limit=1000).contexts
            states = [each.turn and each.turn.state for each in chats]
            return len(states) == count and "running" not in states

        wait_until(has_ended, "all answers to end", 180, every_s=0.5)

    def _notes(self) -> dict[str, list[dict[str, Any]]]:
        notes = defaultdict(list)
        text = self._journal.read_text("utf-8") if self._journal.exists() else ""
        for line in text.split("\n")[:-1]:
            note = json.loads(line)
            notes[note["chat"]].append(note)
        return notes

    def _check(self, store: Store, chats: list[str]) -> Report:
        report, journal = Report(), self._notes()
        for id in chats:
            notes, chat = journal[id], store.context(id)
            writers = [pid for pid, _ in groupby(each["pid"] for each in notes)]
            assert len(writers) == len(set(writers)), f"{id} has had two writers at a time"
            payments = [each for each in notes if each["what"] == "pay"]
            last = chat.message(chat.info().head_seq)
            if last.ending == "completed":
                assert (len(payments), last.text) == (1, "".join(WORDS)), id
                report.outcomes["taken over" if writers[1:] else "undisturbed"] += 1
            else:
                results = json.dumps(chat.window("openai").messages[-2:])
                assert len(payments) <= 1 and "pay" in results and "unknown" in results, id
                assert self._ended[writers[-1]][0] == "kill", f"{id} was not handed over"
                report.outcomes["left to its user, in a payment"] += 1
            for before, after in pairwise(notes):
                if before["pid"] != after["pid"]:
                    how, at = self._ended[before["pid"]]
                    report.resumed_s[how].append(after["at"] - at)
        return report
