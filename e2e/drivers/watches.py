"""Follows objects with `kubectl get --watch`, so that no short state is missed."""

import json
import subprocess
import threading
from contextlib import suppress
from typing import Any

from drivers.kubernetes_cli import condition, until


class Watch:
    """Calls `take` with the type and the object of every event, in a thread."""

    def __init__(self, namespace: str, *what: str) -> None:
        self._words = ["kubectl", "-n", namespace, "get", *what]
        self.events = 0

    def __enter__(self) -> Watch:
        self._process = subprocess.Popen(
            [*self._words, "--watch", "--output-watch-events", "-o", "json"],
            stdout=subprocess.PIPE,
            text=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        until("the watch has begun", self.has_begun, 30)
        return self

    def has_begun(self) -> bool:
        return self.events > 0

    def take(self, kind: str, value: dict[str, Any]) -> None:
        raise NotImplementedError

    def _read(self) -> None:
        assert self._process.stdout is not None
        decoder, text = json.JSONDecoder(), ""
        for line in self._process.stdout:
            # Objects follow each other without separators, on one line or several.
            text = (text + line).lstrip()
            with suppress(json.JSONDecodeError):
                event, end = decoder.raw_decode(text)
                text = text[end:]
                self.take(event["type"], event["object"])
                self.events += 1

    def __exit__(self, *_unused: object) -> None:
        self._process.terminate()
        self._process.wait(10)
        self._reader.join(10)


class PodWatch(Watch):
    """Counts the pods of a cluster that are missing, stopping or not ready."""

    def __init__(self, namespace: str, name: str, pods: set[str]) -> None:
        super().__init__(namespace, "pods", "-l", f"app.kubernetes.io/instance={name}")
        self._present: set[str] = set()
        self._expected = pods
        self._is_complete = False
        self.most = 0

    def has_begun(self) -> bool:
        return self._is_complete

    def take(self, kind: str, value: dict[str, Any]) -> None:
        meta = value["metadata"]
        if (
            kind == "DELETED"
            or "deletionTimestamp" in meta
            or condition(value, "Ready").get("status") != "True"
        ):
            self._present.discard(meta["name"])
        else:
            self._present.add(meta["name"])
        self._is_complete = self._is_complete or self._present >= self._expected
        if self._is_complete:
            self.most = max(self.most, len(self._expected - self._present))


class StatusWatch(Watch):
    """Follows the conditions of a ContextCluster."""

    def __init__(self, namespace: str, name: str) -> None:
        super().__init__(namespace, "contextclusters", f"--field-selector=metadata.name={name}")
        self.ready: list[tuple[int, str]] = []
        """Each change of Ready: the generation that it describes, and the status."""
        self.faults: list[str] = []
        """The messages with which Degraded became True."""
        self._was_degraded = False

    def take(self, kind: str, value: dict[str, Any]) -> None:
        ready, degraded = condition(value, "Ready"), condition(value, "Degraded")
        now = ready.get("observedGeneration", 0), ready.get("status", "")
        if self.ready[-1:] != [now]:
            self.ready.append(now)
        is_degraded = degraded.get("status") == "True"
        if is_degraded and not self._was_degraded:
            self.faults.append(f"{degraded['reason']}: {degraded['message']}")
        self._was_degraded = is_degraded

    def relapses(self) -> list[int]:
        """Generations for which Ready was True, and then False."""
        return [
            generation
            for (generation, status), (later, then) in zip(self.ready, self.ready[1:], strict=False)
            if generation == later and (status, then) == ("True", "False")
        ]
