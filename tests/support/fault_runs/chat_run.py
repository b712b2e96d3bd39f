"""Generated lives of chats with branches, files, feedback and erasures, on three nodes that are
killed in turn and trim to an archive.

Each step is compared with a model (`chat_model`). So is everything at the end, then in a node that
is restored from the archive, and in one that is restored from a backup from before the last
erasures. In each of the three, the window of every branch is checked.
"""

import asyncio
import copy
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp

from support.fault_runs.chat_model import expect
from support.fault_runs.chat_users import DEADLINE_S, Api, User
from support.fault_runs.cluster_run import ClusterRun
from support.nodes.contextstore_process import run_command, running_node

USERS = 4
REQUEST_TIMEOUT_S = 30.0
SETTINGS = ["--archive-flush-s", "0.1", "--archive-tail-keep", "6"]


@dataclass
class ChatReport:
    """Result of a run. The first difference ends it with an error."""

    kills: int = 0
    retries: int = 0
    done: Counter[str] = field(default_factory=Counter)
    compared: dict[str, int] = field(default_factory=dict)
    """Number of messages, by the place where they were compared."""

    def __str__(self) -> str:
        done = ", ".join(f"{name} {count:,}" for name, count in self.done.most_common())
        places = ", ".join(f"{count:,} {place}" for place, count in self.compared.items())
        return (
            f"{self.kills} kills, {self.retries:,} retries; steps: {done}; messages compared:"
            f" {places}; 0 differences"
        )


class ChatRun(ClusterRun):
    """`inject_faults` does all of it."""

    def __init__(self, folder: Path, dsn: str, *, seed: int) -> None:
        """`dsn` is the URI of an empty database."""
        super().__init__(folder, nodes=3, seed=seed)
        self._folder = folder
        self._archive = {"CONTEXTSTORE_ARCHIVE_POSTGRES": dsn}
        for machine in self.machines:
            machine.settings, machine.environment = SETTINGS, self._archive
        self._users = [User(f"user{number}", seed) for number in range(USERS)]
        self.chat_report = ChatReport()

    async def inject_faults(
        self, kills: int, steps: int, log: Callable[[str], None] = lambda _text: None
    ) -> ChatReport:
        """Kill a node `kills` times, each time while every user takes `steps` steps. Raises
        `AssertionError` at the first difference, or if the cluster does not recover."""
        report, backups = self.chat_report, (self._folder / "backups").as_uri()
        timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as self._session:
            api = Api(self._session, [machine.url for machine in self.machines])
            create = "backup", "create", backups, "--url", self.machines[0].url
            try:
                for machine in self.machines:
                    await machine.start()
                await self._settled()
                for number in range(1, kills + 1):
                    await self._kill_during_steps(api, steps)
                    if number % 4 == 1:  # later backups build on this one
                        await _run(*create)
                    log(f"{number} kills, {number * steps * USERS:,} steps")
                await self._compare("in the cluster", api, self._users)
                await _run(*create, "--name", "before")
                for user in self._users:
                    await user.erase_some(api)
                await _run(*create, "--name", "after")
                expect((await self._compare_replicas())[1], [], "replicas that differ")
                await self._archived(api)
            finally:
                for machine in self.machines:
                    await machine.kill()
            report.retries = api.retries
            report.done = sum((user.done for user in self._users), Counter())
            await self._restore("archive", "archive", "restore")
            await self._restore("backup", "backup", "restore", backups, "--name", "before")
        return report

    async def _kill_during_steps(self, api: Api, steps: int) -> None:
        halfway = asyncio.Event()
        moment = self._random.randrange(steps // 2 + 1)

        async def live(user: User) -> None:
            for step in range(steps):
                if step == moment:
                    halfway.set()
                await user.step(api)

        async with asyncio.TaskGroup() as tasks:
            for user in self._users:
                tasks.create_task(live(user))
            await halfway.wait()
            victim = self._random.choice(self.machines)
            await victim.kill()
            self.chat_report.kills += 1
            await victim.start(self._someone_else(victim).peer)
        await self._settled()

    async def _archived(self, api: Api) -> None:
        """Wait until the archive has everything, as `archive verify` judges it."""
        until = time.monotonic() + DEADLINE_S
        while True:
            try:
                url = self.machines[0].url
                return await _run("archive", "verify", "--strict", "--url", url, **self._archive)
            except AssertionError:
                if time.monotonic() > until:
                    raise

    async def _restore(self, origin: str, *command: str) -> None:
        with running_node(self._folder / f"from-{origin}", "--shards", "3") as node:
            await _run(*command, "--url", node.url, **self._archive if origin == "archive" else {})
            api, users = Api(self._session, [node.url]), copy.deepcopy(self._users)
            await self._compare(f"from the {origin}", api, users)
            for user in users:  # Life goes on in a restored cluster.
                for _ in range(10):
                    await user.step(api)
                await user.compare_all(api)

    async def _compare(self, place: str, api: Api, users: list[User]) -> None:
        try:
            self.chat_report.compared[place] = sum([await each.compare_all(api) for each in users])
            await asyncio.gather(*(user.visit_branches(api) for user in users))
        except AssertionError as error:
            error.add_note(place)
            raise


async def _run(*words: str, **environment: str) -> None:
    done = await asyncio.to_thread(
        lambda: run_command(*words, stdin=b"", timeout_s=DEADLINE_S, fresh=True, **environment)
    )
    expect(done.returncode, 0, f"{words[:2]} said {done.stdout!r} {done.stderr!r}")
