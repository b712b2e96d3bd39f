"""`make bench NAME=gateway ARGS=apps`: real apps talk to a scripted model through the gateway.

Each long session grows to three times the model's limit of 32,768 tokens. The table has a row for
each session. Then Claude Code runs with and without the gateway, and a real model has to call a
tool of pi. The exit code is 1 if one of these fails, or if a session misses what `SESSIONS` expects
of it. The first run installs over 4 GB into build/.
"""

import argparse
import json
import sys
import tempfile
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import contextstore
from apps import claude_code, drivers
from support.gateway.app_sessions import (
    GREETING,
    HUGE_HISTORY,
    RULE,
    TASK,
    Session,
    running_rig,
)
from support.gateway.gateways import running_gateway
from support.gateway.llama import TOOL_MODEL, running_llama
from support.gateway.model_server import Json
from support.machine.waiting import wait_until
from support.nodes.processes import SMALL, running_node

Agent = partial(Session, cached_min=0.75, kept=(RULE, TASK))
ShortChat = partial(Session, tokens_min=0)
READ = ("read", lambda number: {"path": f"notes/{number}.txt"})
LIST = "Parcel 7 is late."
four_turns = partial(drivers.open_webui, questions=[GREETING, *drivers.TASKS[:3]])


def cat(number: int) -> Json:
    return {"command": f"cat notes/{number}.txt", "description": "Reads a note"}


SESSIONS = [
    Session("llm", drivers.llm, kept=(RULE,)),
    # It rewrites the answers by which a chat is recognized.
    Agent("smolagents", drivers.smolagents, tool=READ, kept=(TASK,), chats=None),
    Session("aider", drivers.aider, kept=(RULE,)),
    Agent("pi", drivers.pi, tool=READ),
    # It summarizes its first turn, which loses the task with a scripted model. That begins a second
    # chat, and after each of the four turns it has the model extract memories in another.
    Agent(
        "qwen-code",
        drivers.qwen_code,
        tool=("run_shell_command", cat),
        tokens_min=90_000,
        kept=(RULE,),
        chats=6,
    ),
    Agent("opencode", drivers.opencode, tool=("bash", cat)),
    Agent(
        "opencode, unlisted limit of 131,072",
        drivers.opencode,
        model="large",
        tool=("bash", cat),
        calls_per_turn=10,
        tokens_min=90_000,
        whole_tokens=131_072,
    ),
    Agent(
        "codex",
        drivers.codex,
        tool=("exec_command", lambda number: {"cmd": f"cat notes/{number}.txt"}),
        chats=0,  # It sends `store: false`.
    ),
    Agent(
        "cline",
        drivers.cline,
        tool=("run_commands", lambda number: {"commands": [f"cat notes/{number}.txt"]}),
        calls_per_turn=drivers.NOTES,
    ),
    Session("open-webui", drivers.open_webui, kept=(RULE,)),
    ShortChat("open-webui, clock", partial(four_turns, system="It is {{CURRENT_DATETIME}}.")),
    ShortChat("open-webui, attachment", partial(four_turns, attachment=LIST), kept=(LIST,)),
    ShortChat("open-webui, two users", partial(four_turns, users=2), chats=2),
    HUGE_HISTORY,
]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    known = [*dict.fromkeys(session.name.split(",")[0] for session in SESSIONS)]
    known += ["claude-code", "real-model"]
    parser.add_argument("apps", nargs="*", help=f"of {', '.join(known)}; by default all")
    wanted = parser.parse_args().apps or known
    if unknown := set(wanted) - set(known):
        parser.error(f"there is no app {min(unknown)}: choose from {', '.join(known)}")
    sessions = [each for each in SESSIONS if each.name.split(",")[0] in wanted]
    misses: list[str] = []
    with tempfile.TemporaryDirectory() as folder, running_node(Path(folder), *SMALL) as node:
        for session in sessions:
            with running_rig(node.url) as rig:
                report = rig.run(session)
            if session is sessions[0]:
                print(f"| session | {' | '.join(report.cells)} |")
                print("| --- " * (1 + len(report.cells)) + "|")
            print(f"| {session.name} | {' | '.join(report.cells.values())} |", flush=True)
            misses += [f"MISS {session.name}: {miss}" for miss in report.misses]
        if "claude-code" in wanted:
            misses += claude_code.compare(node.url)
        if "real-model" in wanted:
            call_a_tool_with_a_real_model(node.url)
    print("", *misses, sep="\n")
    return 1 if misses else 0


def call_a_tool_with_a_real_model(store_url: str) -> None:
    """The note's text can get into the stored chat only by a call. Raises AssertionError."""
    with (
        running_llama(8_192, "--alias", TOOL_MODEL, model=TOOL_MODEL) as llama,
        running_gateway(store_url, str(llama.base_url)) as gateway,
        contextstore.Store(store_url) as store,
    ):
        earlier = {info.id for info in store.list("chat_")}
        drivers.pi(
            gateway.url,
            TOOL_MODEL,
            ['Use the read tool with the path "driver.txt". Who drives the van?'],
        )

        def stored() -> list[Json]:
            chats = {info.id for info in store.list("chat_")} - earlier
            return [message for id in chats for message in store.context(id).history("openai")]

        wait_until(lambda: len(stored()) >= 4, "a call and an answer are stored", every_s=0.1)
        call, result, answer = stored()[-3:]
        assert drivers.DRIVER in json.dumps(result), result
        assert drivers.DRIVER in json.dumps(answer), answer
        function = call["tool_calls"][0]["function"]
        print(f"\n{TOOL_MODEL} in pi called {function}, and answered: {answer['content']}")


if __name__ == "__main__":
    sys.exit(main())
