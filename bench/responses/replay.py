"""Replays recorded responses of models through the real SDKs, both clients and a real node.

    make bench NAME=responses DATA="CHECKOUT …"

Each recording arrives cut at random bytes, and answers one question. The model is then asked again.
The stored answer, its ending, calls and sources, and that request are compared with `reading.py`:

- right: nothing differs.
- loud: the answer has failed with an error, although the model's did not.
- listed: the window leaves out reasoning that the model does not take, and `omitted` says so.
- SDK: the SDK's own stream helper has lost something, and the store has kept all that it got.
- silent: any other difference. The command then fails.

A client's script reads its task as JSON, and prints one line of JSON for each of the `jobs`.
"""

import argparse
import json
import random
import re
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "windows"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from comparing import Outcome, differences
from reading import Json, Reading, read
from recorded import Recording, find_recordings
from support.api.cluster_calls import send
from support.clients.joined_answers import cut
from support.machine.environments import PYTHON_SDKS
from support.machine.manual import blocks
from support.nodes.processes import clean_environment, running_process

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]

CLIENTS = "python", "typescript"
VERDICTS = "right", "loud", "listed", "SDK", "silent"
LAST_ANSWER = "The replay ends here."


class Result(NamedTuple):
    recording: Recording
    client: str
    verdict: str
    why: str


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--data", nargs="+", type=Path, required=True, help="checkouts to search")
    parser.add_argument("--match", default="", help="a pattern for the names of recordings")
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS)
    parser.add_argument("--checkout", type=Path, default=ROOT, help="another build to measure")
    parser.add_argument("--against", type=Path, help="a build that must not be right more often")
    options = parser.parse_args()
    PYTHON_SDKS.install()
    found = (each for folder in options.data for each in find_recordings(folder))
    distinct = {each.body: each for each in found if re.search(options.match, each.name)}
    if not distinct:
        sys.exit("No recording was found. Give checkouts such as that of pydantic/pydantic-ai.")

    is_good = True
    for client in options.clients:
        # AWS's SDK is no dependency of the TypeScript client's tests.
        chosen = [
            each for each in distinct.values() if client == "python" or each.format != "bedrock"
        ]
        results = replay(chosen, client, options.checkout)
        print_results(client, results)
        is_good &= all(each.verdict != "silent" for each in results)
        if options.against:
            wrong = [each.recording for each in results if each.verdict != "right"]
            before = replay(wrong, client, options.against)
            worse = [each.recording.name for each in before if each.verdict == "right"]
            print(f"Right only in {options.against.name}: {len(worse)}", *worse, sep="\n")
            is_good &= not worse
    sys.exit(0 if is_good else 1)


def replay(recordings: Sequence[Recording], client: str, checkout: Path) -> list[Result]:
    """Run the recordings through one client and the node of a built checkout."""
    by_id = {f"recording-{number}": each for number, each in enumerate(recordings)}
    node_command = [str(checkout / ".venv/bin/contextstore"), "dev", "--port", "0", "--shards", "2"]
    with (
        tempfile.TemporaryDirectory() as folder,
        running_process([*node_command, "--data-dir", folder]) as node,
        serving(by_id) as (models_url, next_requests),
    ):
        results = []
        lines = run_client(client, checkout, by_id, node.url, models_url)
        for (id, recording), seen in zip(by_id.items(), lines, strict=True):
            reading = read(recording.format, recording.events)
            outcome = find_outcome(
                f"{node.url}/v1/contexts/{id}", recording, seen, next_requests.get(id)
            )
            results.append(Result(recording, client, *judge(reading, outcome, recording.format)))
        return results


@contextmanager
def serving(by_id: dict[str, Recording]) -> Iterator[tuple[str, dict[str, Json]]]:
    """Serve each recording once, to the request that has its id as the question. Yields the URL,
    and the next request with each id."""
    served: set[str] = set()
    next_requests: dict[str, Json] = {}

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            request = self.rfile.read(int(self.headers["Content-Length"]))
            id = re.findall(rb"recording-\d+", request)[0].decode()
            status, media_type, body = 200, by_id[id].media_type, by_id[id].body
            if id in served:
                next_requests.setdefault(id, json.loads(request))
                status, media_type, body = 400, "application/json", b"{}"
            served.add(id)
            self.send_response(status)
            self.send_header("Content-Type", media_type)
            self.send_header("Transfer-Encoding", "chunked")
            self.send_header("Connection", "close")
            self.end_headers()
            pieces = [*cut(body, random.Random(id)), b""]
            self.wfile.write(b"".join(b"%x\r\n%b\r\n" % (len(each), each) for each in pieces))

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", next_requests
        server.shutdown()


def run_client(
    client: str, checkout: Path, by_id: dict[str, Recording], store_url: str, models_url: str
) -> Iterator[Json]:
    """Yield what a client has seen of each recording."""
    jobs = [
        {"id": id, "format": each.format, "model": each.model or "recorded"}
        | {"is_streamed": each.is_streamed, "last_answer": LAST_ANSWER}
        for id, each in by_id.items()
    ]
    recipes = blocks("docs/using/formats.md", "python", "Stream from any SDK")
    recipes.append((ROOT / "examples/bedrock/stream.py").read_text("utf-8"))
    task = {"store_url": store_url, "models_url": models_url, "checkout": str(checkout)}
    # In 0.4, a stream of strings cannot end with the whole response, so that comes alone.
    more = {"jobs": jobs, "recipes": "\n".join(recipes), "returns_whole": checkout != ROOT}
    python = [PYTHON_SDKS.folder / "bin/python", HERE / "through_python.py"]
    with subprocess.Popen(
        python if client == "python" else ["node", HERE / "through_typescript.mjs"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=clean_environment(PYTHONPATH=str(checkout / "clients/python")),
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        process.stdin.write(json.dumps(task | more).encode())
        process.stdin.close()
        try:
            yield from map(json.loads, process.stdout)
        finally:
            process.kill()


def find_outcome(url: str, recording: Recording, seen: Json, next_request: Json | None) -> Outcome:
    """Read from the node what it has stored for the first question."""
    history = send(f"{url}/messages?limit=1000")["messages"]
    stored = [each for each in history[1:-1] if each.get("id") != "q-2"]
    shown = send(f"{url}/messages?limit=1000&format=ai-sdk")["messages"]
    parts = [part for each in shown if each["role"] == "assistant" for part in each["parts"]]
    omitted = send(f"{url}/context?format={recording.format}")["omitted"]
    return Outcome(
        ending=seen["ending"],
        error=seen["error"],
        calls=seen["calls"],
        given=seen.get("given"),
        stored=stored,
        shown=parts,
        next_request=next_request,
        omitted=[each["code"] for each in omitted],
        extra_tokens=_extra_tokens(url, stored[0]) if recording.format == "openai" else 0,
    )


def _extra_tokens(url: str, message: Json) -> int:
    """Return how much more a message costs than a copy that has only its parts."""
    fields = message.get("source", {}).get("members", {})
    if not fields or fields.get("images"):
        return 0
    send(f"{url}/messages", "POST", {"message": {"role": "assistant", "parts": message["parts"]}})
    copy = send(f"{url}/messages?limit=1000")["messages"][-1]
    # The parts lack the white space of arguments, which the model does read.
    spaces_max = sum(len(str(part.get("input", ""))) for part in message["parts"])
    return int(message["token_count"] - copy["token_count"] - spaces_max)


def judge(reading: Reading, outcome: Outcome, format: str) -> tuple[str, str]:
    """Return the verdict, and the reason for it."""
    found = differences(reading, outcome, format)
    if not found:
        return "right", ""
    if outcome.ending == "failed" and outcome.error:
        return "loud", f"{outcome.error[:160]!r}"
    if {*found} <= {"sent reasoning", "sent signatures"} and "reasoning_dropped" in outcome.omitted:
        return "listed", ", ".join(found)
    if outcome.given and not differences(read(format, [outcome.given]), outcome, format):
        return "SDK", ", ".join(found)
    return "silent", ", ".join(found)


def print_results(client: str, results: Sequence[Result]) -> None:
    for result in results:
        if result.verdict != "right":
            print(f"{result.verdict}: {result.recording.name}: {result.why}")
    print(f"\n| {client} | recordings | streams | {' | '.join(VERDICTS)} |")
    print("| --- " * (3 + len(VERDICTS)) + "|")
    providers = Counter(each.recording.provider for each in results)
    for provider in [*(name for name, _ in providers.most_common()), "all"]:
        own = [each for each in results if provider in ("all", each.recording.provider)]
        verdicts = Counter(each.verdict for each in own)
        streams = sum(each.recording.is_streamed for each in own)
        cells = provider, len(own), streams, *(verdicts[each] for each in VERDICTS)
        print(f"| {' | '.join(map(str, cells))} |", flush=True)


if __name__ == "__main__":
    main()
