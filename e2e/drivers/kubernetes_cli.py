"""Runs kubectl and helm as a user would, and waits for results."""

import json
import os
import re
import subprocess
import threading
import time
from collections.abc import Callable
from typing import Any

TIMEOUT_FACTOR = float(os.environ.get("E2E_TIMEOUT_FACTOR", "1"))
"""Factor for all deadlines, also of `--timeout=…s`, for a machine with other work."""


class Failed(AssertionError):
    """A command failed. The message is its output."""


class Unavailable(Exception):
    """The environment cannot do this here. The message says what is missing."""


def run(*command: str, stdin: str | None = None, timeout_s: float = 120.0) -> str:
    """The output of a command. Raises `Failed`."""
    scaled = [
        re.sub(
            r"^(--timeout=)(\d+)s$", lambda it: f"{it[1]}{int(it[2]) * TIMEOUT_FACTOR:.0f}s", word
        )
        for word in command
    ]
    done = subprocess.run(
        scaled,
        input=stdin,
        capture_output=True,
        text=True,
        timeout=timeout_s * TIMEOUT_FACTOR,
        check=False,
    )
    if done.returncode:
        raise Failed(f"{' '.join(command)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def kubectl(*arguments: str, stdin: str | None = None, timeout_s: float = 120.0) -> str:
    return run("kubectl", *arguments, stdin=stdin, timeout_s=timeout_s)


def exec_with_long_output(namespace: str, pod: str, *command: str, stdin_line: str = "") -> str:
    """All lines that a command prints in the first container of a pod. Raises `Failed`.

    `kubectl exec` can lose the output that is in transit when the command ends, and still succeed
    (kubernetes/kubernetes#124571). So the pod waits until its last line has been read here.
    """
    marker = "END OF OUTPUT"
    script = f'"$@" && echo {marker} && cat >/dev/null'
    words = ["kubectl", "-n", namespace, "exec", "-qi", pod, "--", "sh", "-c", script, "sh"]
    with subprocess.Popen(
        [*words, *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin and process.stdout
        deadline = threading.Timer(120 * TIMEOUT_FACTOR, process.kill)
        deadline.start()
        try:
            print(stdin_line, file=process.stdin, flush=True)
            lines: list[str] = []
            for line in process.stdout:
                if line == f"{marker}\n":
                    return "".join(lines)
                lines.append(line)
        finally:
            process.stdin.close()
            process.wait()
            deadline.cancel()
    raise Failed(f"{command[0]} in {pod}: incomplete output, exit status {process.returncode}")


def apply(*objects: dict[str, Any], namespace: str) -> str:
    return kubectl(
        "-n",
        namespace,
        "apply",
        "-f",
        "-",
        stdin="\n---\n".join(json.dumps(one) for one in objects),
    )


def get(kind: str, name: str, namespace: str) -> dict[str, Any]:
    value: dict[str, Any] = json.loads(kubectl("-n", namespace, "get", kind, name, "-o", "json"))
    return value


def condition(value: dict[str, Any], kind: str) -> dict[str, Any]:
    """A condition of a resource; empty if it does not exist yet."""
    conditions = (value.get("status") or {}).get("conditions") or []
    return next((one for one in conditions if one["type"] == kind), {})


def until(what: str, check: Callable[[], Any], deadline_s: float = 180.0) -> Any:
    """Wait until `check` returns something true, and return it. Failing commands are repeated."""
    deadline_s *= TIMEOUT_FACTOR
    end = time.monotonic() + deadline_s
    last: object = None
    while time.monotonic() < end:
        try:
            if last := check():
                return last
        except (Failed, KeyError, subprocess.TimeoutExpired) as error:
            last = error
        time.sleep(0.5)
    raise AssertionError(
        f"not within {deadline_s:g} s: {what}; last seen: {last!r}\n{_situation()}"
    )


def _situation() -> str:
    try:
        return (
            kubectl("get", "contextclusters,pods,pvc", "-A")
            + kubectl("get", "events", "-A", "--sort-by=.lastTimestamp")[-4000:]
        )
    except Failed as error:
        return str(error)
