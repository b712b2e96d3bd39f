"""Runs recipes in Python. Each line of input is a list of jobs, and gets a line with their results.

The setup and the recipe share their names, and begin with these:

- `instructions`: the system prompt.
- `functions`: the tools, as functions with docstrings and types.
- `tools`: the same, unless the setup replaces them with the framework's own kind.
- `definitions`: the tools, as dictionaries with a `name`, a `description` and `parameters`.
- `run_tool(name, arguments)`: runs a tool, and returns its result.

It runs in the environment of the frameworks, so it imports only the standard library.
"""

import ast
import asyncio
import inspect
import json
import linecache
import os
import sys
import traceback
from collections.abc import Awaitable, Mapping
from typing import Any

from support.ways_in import plain_sdks


def main() -> None:
    if "--plain-sdks" in sys.argv:
        plain_sdks.install()
    results = os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # Recipes print their answers.
    # One loop for all jobs, because frameworks keep connections in global variables.
    runner = asyncio.Runner()
    for line in sys.stdin:
        ended = [run_job(job, runner) for job in json.loads(line)]
        print(json.dumps(ended), file=results, flush=True)
    os._exit(0)  # Recipes close nothing, and may have left threads.


def run_job(job: Mapping[str, Any], runner: asyncio.Runner) -> dict[str, Any]:
    os.environ.clear()
    os.environ.update(job["environment"])
    tool_runs: list[str] = []
    names = _first_names(job, tool_runs)

    def run(part: str, mode: str) -> None:
        file = f"<{part}>"
        linecache.cache[file] = (0, None, job[part].splitlines(keepends=True), file)
        result = eval(compile(job[part], file, mode, ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
        if inspect.isawaitable(result):
            runner.run(_awaited(result))

    try:
        run("setup", "exec")
        run("code", "exec")
        for number, question in enumerate(job["questions"]):
            message = {"id": f"m-{number}", "role": "user", "content": question}
            names.update(question=question, message=message)
            run("call", "eval")
    except Exception:
        return {"tool_runs": tool_runs, "error": traceback.format_exc()}
    return {"tool_runs": tool_runs, "error": ""}


def _first_names(job: Mapping[str, Any], tool_runs: list[str]) -> dict[str, Any]:
    parameters = {tool["name"]: tool["parameters"]["required"] for tool in job["tools"]}

    def run_tool(name: str, arguments: Mapping[str, str]) -> str:
        key = f"{name} {arguments[parameters[name][0]]}"
        tool_runs.append(key)
        return str(job["results"][key])

    made: dict[str, Any] = {"run_tool": run_tool, "__name__": "tools"}
    for tool in job["tools"]:
        name = tool["name"]
        typed = ", ".join(f"{each}: str" for each in parameters[name])
        exec(f"def {name}({typed}) -> str: return run_tool({name!r}, locals())", made)
        made[name].__doc__ = tool["description"]
    functions = [made[name] for name in parameters]
    return {
        "__name__": "recipe",
        "instructions": job["instructions"],
        "functions": functions,
        "tools": functions,
        "definitions": job["tools"],
        "run_tool": run_tool,
    }


async def _awaited(result: Awaitable[object]) -> None:
    await result


if __name__ == "__main__":
    main()
