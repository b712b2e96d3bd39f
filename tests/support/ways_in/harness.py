"""Runs recipes against a real node and the scripted provider.

    with running_harness(folder, FULL) as harness:
        print(harness.measure(all_runs()["pydantic_ai/store/claude"]).row)

The recipes of a framework share a process, which imports the framework once.
"""

import itertools
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import CalledProcessError
from typing import Any

import httpx

from formats import validators
from formats.provider import running
from formats.validators.processes import Command, Process
from formats.validators.rules import broken_rules
from support.clients.typescript_client import build_client, create_app, install, write_module
from support.gateway.gateways import running_gateway
from support.machine.environments import PYTHON_SDKS
from support.machine.manual import ROOT
from support.nodes.processes import clean_environment, running_node
from support.ways_in.coding_run import SHORT, Size, coding_run
from support.ways_in.outcomes import Outcome
from support.ways_in.recipes import Run, all_runs
from support.ways_in.scripted_model import ScriptedModel

HERE = Path(__file__).parent
NPM_PACKAGES = ROOT / "tests/ways_in"

REFERENCES = {
    "openai": "library/loop/gpt",
    "openai-responses": "library/loop/gpt-responses",
    "anthropic": "library/loop/claude",
    "gemini": "library/loop/gemini",
}
"""The run whose bill is 1, by the API that a recipe calls."""

OFFLINE = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True"}
"""Without these, LiteLLM downloads its tables."""


class NotInstalled(Exception):
    """The packages of a recipe could not be installed."""


@contextmanager
def running_harness(folder: Path, size: Size, python: Path | None = None) -> Iterator[Harness]:
    """`folder` is for temporary files. `python` runs the recipes with only its own packages, in
    place of the environment that has all frameworks."""
    with running_node(folder / "node", "--shards", "2") as node:
        harness = Harness(folder, size, node.url, python)
        try:
            yield harness
        finally:
            harness.close()


class Harness:
    """With the size `SHORT` it installs nothing. The recipes then get `plain_sdks`, and requests
    are checked only by the providers' rules, not by the types of their SDKs."""

    def __init__(self, folder: Path, size: Size, store_url: str, python: Path | None) -> None:
        self._own_python = python
        self._folder, self._size, self._store_url = folder, size, store_url
        self._is_short = size == SHORT
        self._apps: dict[str, Process] = {}
        self._references: dict[str, Outcome] = {}
        self._numbers = itertools.count()

    def measure(self, run: Run) -> Outcome:
        """Run a recipe, and compare its bill with that of `fit`. Raises `NotInstalled`, and
        `LookupError` if the recipe's file is wrong."""
        outcome = self._reference(run) if run.name in REFERENCES.values() else self._play(run)
        measured = outcome.measured
        if not measured.format:
            return outcome
        reference = self._reference(all_runs()[REFERENCES[measured.format]])
        assert not reference.faults, (
            f"The reference has failed:\n{reference.row}\n{reference.error}"
        )
        family = run.name.rpartition("/")[2].partition("-")[0]
        if measured.model != reference.measured.model or not measured.model.startswith(family):
            raise LookupError(
                f"{run.name} has called {measured.model}. It needs a model that fits its name, and"
                f" the same as {reference.name}, which has {reference.measured.model}."
            )
        return outcome._replace(fit_bill=reference.measured.bill)

    def close(self) -> None:
        while self._apps:
            self._apps.popitem()[1].close()

    def _reference(self, run: Run) -> Outcome:
        if run.name not in self._references:
            self._references[run.name] = self._play(run)
        return self._references[run.name]

    def _play(self, run: Run) -> Outcome:
        app, job = self._app(run), self._job(run)
        validate = _broken_rules if self._is_short else validators.problems
        model = ScriptedModel(coding_run(self._size), validate)
        with ExitStack() as stack:
            provider = stack.enter_context(running(model.answer, model.validate))
            environment = clean_environment(
                **provider.environment,
                CONTEXTSTORE_URL=self._store_url,
                CONTEXTSTORE_PREFIX=f"run{next(self._numbers)}:",  # All recipes use the same ids.
                **OFFLINE,
            )
            if run.recipe.gateway:
                # The same budget as in the other recipes, whatever the size of the tools.
                policy = {"strategy": "auto", "token_budget": self._size.budget}
                httpx.put(f"{self._store_url}/v1/policies/run", json=policy).raise_for_status()
                gateway = running_gateway(self._store_url, f"{provider.url}/v1", "--policy", "run")
                environment["OPENAI_BASE_URL"] = stack.enter_context(gateway).url
            (ended,) = app.ask([{**job, "environment": environment}])
        model.measured.refusals += [reasons[0] for _, reasons in provider.refused]
        return Outcome(run.name, self._size, model.measured, ended["tool_runs"], ended["error"])

    def _job(self, run: Run) -> dict[str, Any]:
        """The input of `python_app.py` or `typescript_app.mjs`."""
        script, code = coding_run(self._size), run.code(self._size.budget)
        job = {
            name: getattr(script, name)
            for name in ("instructions", "tools", "questions", "results")
        }
        if run.language == "python":
            return {**job, "setup": run.setup, "code": code, "call": run.recipe.call}
        code += f"\nexport default (question, message) => {run.recipe.call};"
        for name, text in (("setup", run.setup), ("code", code)):
            # A new file each time, because Node.js runs a module only once.
            file = self._folder / "app" / f"{name}{next(self._numbers)}.mjs"
            write_module(file, text)
            job[name] = str(file)
        return job

    def _app(self, run: Run) -> Process:
        """The process of the run's framework. Only the library's outlives the next framework."""
        if run.framework not in self._apps:
            if run.framework != "library":
                for name in self._apps.keys() - {"library"}:
                    self._apps.pop(name).close()
            is_python = run.language == "python"
            self._apps[run.framework] = Process(self._python(run) if is_python else self._node())
        return self._apps[run.framework]

    def _python(self, run: Run) -> Command:
        path = ":".join(str(ROOT / folder) for folder in ("clients/python", "library", "tests"))
        command = ["-m", "support.ways_in.python_app"]
        if self._is_short:
            return Command([sys.executable, *command, "--plain-sdks"], {"PYTHONPATH": path})
        _install_python_packages()
        if self._own_python and run.name not in REFERENCES.values():
            return Command([str(self._own_python), *command], {"PYTHONPATH": str(ROOT / "tests")})
        return Command([str(PYTHON_SDKS.folder / "bin/python"), *command], {"PYTHONPATH": path})

    def _node(self) -> Command:
        _install_python_packages()
        if missing := build_client() or install(NPM_PACKAGES):
            raise NotInstalled(missing)
        if not (self._folder / "app").exists():
            create_app(self._folder / "app", (NPM_PACKAGES / "node_modules").iterdir())
        return Command(["node", str(HERE / "typescript_app.mjs")], {})


def _install_python_packages() -> None:
    try:
        validators.install()
        PYTHON_SDKS.install()
    except (CalledProcessError, FileNotFoundError) as error:
        raise NotInstalled(f"the SDKs could not be installed from PyPI and npm: {error}") from error


def _broken_rules(format: str, window: dict[str, Any], model: str) -> list[str]:
    return [*broken_rules(format, window, model)]
