"""`make bench NAME=gateway ARGS=ollama`: the prompt tokens that real servers compute for a chat
that grows past their limit.

Ollama drops the oldest turn at each request, so its cache misses from there on. The gateway's
window moves seldom. An app can do that too, by dropping the older half of a full window. Or it
slides its window before llama-server, which can shift its cache with `--cache-reuse`. The model has
one layer, with Qwen's vocabulary.
"""

import random
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests"))

from support.gateway.app_sessions import post, prose
from support.gateway.gateways import running_gateway, user
from support.gateway.llama import model_file, running_llama
from support.gateway.model_server import Json
from support.machine.ports import free_port
from support.machine.project_tools import tool
from support.machine.waiting import wait_until
from support.nodes.processes import clean_environment, running_process

WEIGHTS, NAME = "Qwen3-8B", "qwen3"
LIMIT, TURNS, QUESTION_WORDS = 4_096, 24, 300
FITTING_TURNS, HALF_TURNS = 11, 6
"""The most turns that fit the limit, and half as many."""
MODELFILE = '''FROM {weights}
PARAMETER num_thread 1
TEMPLATE """{{{{ range .Messages }}}}<|im_start|>{{{{ .Role }}}}
{{{{ .Content }}}}<|im_end|>
{{{{ end }}}}<|im_start|>assistant
"""
'''


def main() -> int:
    print(
        f"| {TURNS} turns, limit {LIMIT:,} | tokens computed | mean prompt |\n| --- | --- | --- |"
    )
    with running_ollama() as (url, log):
        alone = report("Ollama alone", chat(url), computed_by_ollama(log))
    with running_ollama() as (url, log), running_gateway(None, url) as gateway:
        fitted = report("Ollama behind the gateway", chat(gateway.url), computed_by_ollama(log))
    with running_ollama() as (url, log):
        answers = chat(url, kept_turns=HALF_TURNS)
        report("Ollama, an app that keeps the newest half", answers, computed_by_ollama(log))
    for options in ((), ("--cache-reuse", "256")):
        with running_llama(LIMIT, *options, model=WEIGHTS) as llama:
            answers = chat(str(llama.base_url.join("/v1")), kept_turns=FITTING_TURNS)
        name = " ".join(["llama-server", *options]) + ", a sliding window"
        report(name, answers, sum(each["timings"]["prompt_n"] for each in answers))
    return 0 if fitted < alone / 2 else 1


def chat(url: str, kept_turns: int | None = None) -> list[Json]:
    """The responses to an app that sends its system prompt and its history. With `kept_turns`, the
    app cuts a history that does not fit down to this many turns."""
    words, choose = re.findall("[a-z]+", prose(0, 20)), random.Random(1).choices
    history: list[Json] = []
    answers = []
    for _ in range(TURNS):
        history.append(user(" ".join(choose(words, k=QUESTION_WORDS))))
        if kept_turns and len(history) > 2 * FITTING_TURNS:
            history = history[1 - 2 * kept_turns :]
        messages = [{"role": "system", "content": "Be brief."}, *history]
        body = {"model": NAME, "messages": messages, "temperature": 0, "max_tokens": 20}
        answers.append(post(f"{url}/chat/completions", body).json())
        history.append(answers[-1]["choices"][0]["message"])
    return answers


def computed_by_ollama(log: list[str]) -> int:
    """Its `usage` includes the cached tokens. Only its debug log tells them apart."""

    def counts() -> list[str]:
        return re.findall(r'"loading cache slot".* remaining=(\d+)', "".join(log))

    wait_until(lambda: len(counts()) == TURNS, "Ollama has logged each request")
    return sum(map(int, counts()))


def report(name: str, answers: list[Json], computed: int) -> int:
    mean = sum(each["usage"]["prompt_tokens"] for each in answers) // len(answers)
    print(f"| {name} | {computed:,} | {mean:,} |", flush=True)
    return computed


@contextmanager
def running_ollama() -> Iterator[tuple[str, list[str]]]:
    """Its base URL and its log. The model is installed, but not loaded."""
    tool("programs").provide("ollama")
    with tempfile.TemporaryDirectory() as home:
        host = f"127.0.0.1:{free_port()}"
        variables = {"HOME": home, "OLLAMA_HOST": host, "OLLAMA_CONTEXT_LENGTH": str(LIMIT)}
        variables |= {"OLLAMA_DEBUG": "1", "OLLAMA_NO_CLOUD": "1"}
        Path(home, "Modelfile").write_text(MODELFILE.format(weights=model_file(WEIGHTS)))
        with running_process(["ollama", "serve"], ready=False, cwd=None, **variables) as server:
            wait_until(lambda: "Listening on" in "".join(server.errors), "Ollama listens")
            create, environment = ["ollama", "create", NAME], clean_environment(**variables)
            subprocess.run(create, cwd=home, env=environment, capture_output=True, check=True)
            yield f"http://{host}/v1", server.errors


if __name__ == "__main__":
    sys.exit(main())
