"""Stores the data of this release in `tests/releases`, where each later one must open it.

    PYTHONPATH=tests .venv/bin/python -m support.releases.freeze

A node with an archive and a gateway get conversations that use every feature. The node is killed,
so that its last writes are only in its log. `freeze_export`, `freeze_cluster` and `freeze_logs`
store the other kinds of data.
"""

import base64
import json
import signal
import subprocess
import tarfile
import tempfile
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import httpx

from context_node import __version__
from support.api.cluster_calls import call, send
from support.archive.archive_calls import query
from support.archive.postgres import postgres_server, programs
from support.gateway.gateways import recordings, running_gateway
from support.gateway.model_server import running_model
from support.machine.waiting import wait_until
from support.nodes.processes import run_command, running_node
from support.releases.formats import present_formats
from support.releases.frozen import QUOTING, RECORDED_CHAT, RELEASES, gateway_secret, read

Ask = Callable[..., Any]

NODE_FLAGS = ("--shards", "2", "--archive-flush-s", "0.05", "--archive-tail-keep", "20")
PICTURE = b"\xff\xd8\xff" + bytes(range(250)) * 80
TOOL = {"type": "function", "function": {"name": "order", "parameters": {"type": "object"}}}
GROUPS = "account", "user", "model"
USAGE = {"model": "gpt-5.2", "usage": {"prompt_tokens": 900, "completion_tokens": 20}}


def main() -> None:
    folder = RELEASES / ".".join(__version__.split(".")[:2])
    if folder.exists():
        raise SystemExit(f"{folder} exists. The data of a release never changes.")
    with tempfile.TemporaryDirectory() as name, postgres_server() as postgres:
        scratch = Path(name)
        started = partial(running_node, CONTEXTSTORE_ARCHIVE_POSTGRES=postgres.dsn)
        with started(scratch / "data", *NODE_FLAGS) as node:
            of_gateway = converse(node.url, gateway_secret(scratch))
            assert node.stop() == 0
        with started(scratch / "data", *NODE_FLAGS) as node:
            back_up(node.url, scratch / "backup")
            revise(node.url)
            wait_until(lambda: is_archived(node.url, postgres.dsn), "a complete archive", 120)
            back_up(node.url, scratch / "backup")
            reads = {path: read(node.url, path) for path in readable(node.url)}
            node.stop(signal.SIGKILL)
        folder.mkdir()
        for part in ("data", "backup"):
            with tarfile.open(folder / f"{part}.tar.xz", "w:xz") as packed:
                packed.add(scratch / part, part, filter=without_machine)
        (folder / "archive.sql").write_text(dump(postgres.dsn), "utf-8")
    for part, value in (("reads", reads), ("gateway", of_gateway)):
        lines = ",\n".join(f"{json.dumps(path)}: {json.dumps(value[path])}" for path in value)
        (folder / f"{part}.json").write_text(f"{{\n{lines}\n}}\n", "utf-8")
    text = json.dumps(present_formats(), indent=1, ensure_ascii=False)
    (folder / "formats.json").write_text(text + "\n", "utf-8")
    print(f"Wrote {folder}. Commit it.")


def converse(url: str, secret: tuple[str, str]) -> dict[str, Any]:
    """Write the conversations. Returns what the gateway shows of its own, by path."""
    ask = asking(url)
    shared = {"instructions": "Help with orders.", "tools": [TOOL], "retention": "5200w"}
    ask("PUT", "/policies/support", {"strategy": "auto", "token_budget": 700, **shared})
    ask("PUT", "/policies/unused", {"strategy": "manual"})
    ask("DELETE", "/policies/unused")
    ask("PUT", "/contexts/agent", {"policy": {"ref": "support"}, "metadata": {"user": "ben"}})
    for number in range(12):
        append(ask, "agent", *tool_turn(number))
    ask("POST", "/contexts/agent/usage", {"usage": USAGE["usage"]})
    ask("POST", "/usage", USAGE)

    recall = {"strategy": "last_n", "recall": {"when": "always"}}
    settings = {"policy": recall, "token_budget": 600, "metadata": {"user": "ana"}}
    ask("PUT", "/contexts/diary", {**settings, "model": "qwen3-32b", "instructions": "Be brief."})
    append(
        ask, "diary", said("user", "The code of my locker is 4711."), said("assistant", "Noted.")
    )
    for day in range(65):  # The search index packs 128 messages into a block.
        append(ask, "diary", said("user", f"Day {day} had rain."), said("assistant", "I see."))
    ask("PUT", "/contexts/diary/messages/3/pin")
    append(ask, "diary", said("user", "Which code opens my locker?"))
    ask("POST", "/profile?metadata.user=ana", {"text": "Lives in Oslo."})
    across = {"recall": {"when": "always", "scope": "user"}}
    ask("PUT", f"/contexts/{QUOTING}", {**settings, "policy": across, "token_budget": 2000})
    append(ask, QUOTING, said("user", "What is the code of my locker?"))

    picture = f"data:image/jpeg;base64,{base64.b64encode(PICTURE).decode()}"
    append(ask, "photos", said("user", [{"type": "image_url", "image_url": {"url": picture}}]))
    thought = {"type": "thinking", "thinking": "A test card.", "signature": "c2lnbmVk"}
    append(ask, "photos", said("assistant", [thought, {"type": "text", "text": "Stripes."}]))
    for name in ("edited", "summarized", "erased", "deleted", "purged"):
        for number in range(3):
            question = said("user", f"Question {number}", id=f"q{number}")
            append(ask, name, question, said("assistant", f"Answer {number}"))
    ask("POST", "/contexts/photos/fork", {"id": "fork"})
    for is_default in True, False:
        ask("PUT", "/policies/former-default", {"strategy": "auto", "default": is_default})
    append(ask, "stopped", said("user", "Tell a story.", inserted_at="2026-01-01T00:00:00Z"))
    append(ask, "stopped", said("assistant", "Once", metadata={"ending": "stopped"}))
    take_turns(ask)
    run_tools(ask)
    keep_requests(ask)
    record_relations(ask)

    with running_model() as model, running_gateway(url, model.url, *secret) as gateway:
        first = gateway.post("My name is Ana.", user="ana").json()["id"]
        second = gateway.post("Who am I?", previous_response_id=first, user="ana").json()["id"]
        before = recordings(gateway)
        for turn in (1, 2):
            gateway.chat(RECORDED_CHAT[: 2 * turn - 1], user="cleo").raise_for_status()
            wait_until(lambda: recordings(gateway) == before + turn, "the recording")  # noqa: B023
        paths = [f"/responses/{second}", f"/responses/{second}/input_items"]
        return {path: gateway.http.get(path).json() for path in paths}


def take_turns(ask: Ask) -> None:
    """Leave turns that are completed, cut, failed and stopped, and one paused at a tool call."""
    begin = partial(begin_turn, ask)
    question, call, result, answer = tool_turn(1)
    first = begin("turns", "first-turn", message={**question, "id": "q1"})
    for message in call, result, answer:
        ask("POST", first, {"messages": [message]})
    again = begin("turns", "second-turn", question="q1", regenerate="again")
    ask("POST", again, {"messages": [said("assistant", "It is")], "finish_reason": "length"})
    broken = begin("turns", "third-turn", message=said("user", "And when?", id="q2"))
    ask("POST", broken, {"ending": "failed"})
    begin("turns", "fourth-turn", message=said("user", "Tell a story.", id="q3"))
    ask(
        "POST",
        "/live",
        {"turns": [{"context_id": "turns", "token": "fourth-turn", "text": "Once"}]},
    )
    ask("POST", "/contexts/turns/stop", {"turn": "q3"})

    paused = begin("paused", "paused-turn", message={**question, "id": "q1"})
    ask("POST", paused, {"messages": [call], "pause": True})


def run_tools(ask: Ask) -> None:
    """Leave a call whose outcome is unknown, and a turn of an app that is half approved."""
    recovery = {"app": "shop", "user": "ana", "data": {"cart": 7}, "safe_tools": ["track"]}
    begin = partial(begin_turn, ask, hold_calls=True, recovery=recovery)
    question, call, _, _ = tool_turn(1)
    question["id"] = "q1"

    dying = begin("unknown", "dying-turn", message=question)
    ask("POST", dying, {"messages": [call], "start": ["call_1"]})
    ask("POST", dying, {"ending": "failed", "error": "The worker has died."})

    call["tool_calls"] += tool_turn(2)[1]["tool_calls"]
    asking = begin("undecided", "asking-turn", message=question)
    ask("POST", asking, {"messages": [call], "pause": ["call_1", "call_2"]})
    begin("undecided", "first-click", decisions=[{"call_id": "call_1", "approved": True}])


def keep_requests(ask: Ask) -> None:
    """Leave a team's chat, the prompts and passages of two answers, a need for approval, a
    withdrawn call, and the budget that a provider's refusal has lowered."""
    begin, window = partial(begin_turn, ask), {"format": "openai"}
    question, call, result, answer = tool_turn(1)

    ask("PUT", "/contexts/team?user=ana", {})
    ask("PUT", "/contexts/team/members?user=ana", {"add": ["ben", "cleo"], "remove": []})
    for user in "ana", "ben":
        body = {"token": user, "name": user.title(), "message": question | {"id": f"of-{user}"}}
        ask("POST", f"/contexts/team/turns?user={user}", body)
        ask("POST", f"/contexts/team/turns/{user}/messages", {"messages": [answer]})
    ask("PUT", "/contexts/team/members?user=ana", {"add": [], "remove": ["cleo"]})
    append(ask, "team", said("assistant", "Both are polite.", audience="none"))

    rules = "Answer from the passages, and name their numbers. " * 20
    passage = {"text": "Returns are free for 30 days.", "title": "Returns", "url": "/returns"}
    for day in "Monday", "Tuesday":  # The second prompt is stored as a difference.
        settings = {"instructions": f"{rules} It is {day}.", "tools": [TOOL]}
        message = said("user", "Can I send it back?", id=day)
        turn = begin("requests", day, message=message, passages=True, settings=settings)
        ask("POST", turn, {"passages": [passage], "window": window})
        ask("POST", turn, {"messages": [said("assistant", "Yes, for free [1].")]})

    ask("PUT", "/contexts/needs", {"tools": [TOOL | {"needs_approval": True}]})
    turn = begin("needs", "guarded-turn", message=question | {"id": "q1"})
    ask("POST", turn, {"messages": [call]})

    turn = begin("withdrawn", "rejected-turn", message=question | {"id": "q1"})
    for message in call, result, answer:
        ask("POST", turn, {"messages": [message]})
    ask("POST", "/contexts/withdrawn/withdraw", {"message": "q1", "reason": "We cannot help."})

    ask("PUT", "/contexts/refused", {"model": "gpt-5.2", "token_budget": 9_000})
    for _ in range(4):
        append(ask, "refused", said("user", "Go on."), said("assistant", "And so on. " * 400))
    turn = begin("refused", "refused-turn", message=question | {"id": "q1"}, window=window)
    error = "This model's maximum context length is 4096 tokens."
    told = ask("POST", turn, {"refusal": {"status": 400, "body": error}, "window": window})
    assert told["token_budget"] < 4_096
    ask("POST", turn, {"messages": [answer]})


def record_relations(ask: Ask) -> None:
    """Leave the usage of accounts, copies with their origins, forks that a deletion has closed, a
    sidebar, a merged guest, a cue, a guard's checks, a generated title, and wide metadata."""
    begin, window = partial(begin_turn, ask), {"format": "openai"}
    question, call, result, answer = tool_turn(1)
    question["id"] = "q1"

    ask("PUT", "/contexts/billed?user=dora", {})
    ask("PUT", "/contexts/billed/members?user=dora", {"add": ["emil", "fay"], "remove": []})
    for user, account in ("dora", "shop"), ("emil", "shop"), ("fay", "former"):
        body = {"token": user, "account": account, "message": question | {"id": f"of-{user}"}}
        ask("POST", f"/contexts/billed/turns?user={user}", body)
        usage = {"model": "gpt-5.2", "input_tokens": 900, "output_tokens": 40}
        ask(
            "POST",
            f"/contexts/billed/turns/{user}/messages",
            {"messages": [answer | {"usage": usage}]},
        )
    ask("POST", "/accounts/erasures", {"account": "former"})
    ask("PATCH", "/contexts/billed/messages/4/metadata?user=emil", {"metadata": {"rating": "down"}})
    ask("PATCH", "/contexts/billed/own?user=dora", {"own": {"pinned": True, "tags": ["orders"]}})
    ask("PATCH", "/contexts/billed/own?user=emil", {"own": {"folder": "work"}, "read_seq": 6})

    turn = begin("copied", "original-turn", message=question)
    for message in call, result, answer:
        ask("POST", turn, {"messages": [message]})
    append(ask, "copied", said("user", "The door code is 9031.", id="after"))
    turn = begin("copied", "copying-turn", question="q1", regenerate="again")
    ask("POST", turn, {"messages": [answer]})

    ask("PUT", "/contexts/source?user=dora", {})
    append(ask, "source", question, answer)
    public = {"user": "dora", "visibility": "public"}
    ask("POST", "/contexts/source/fork", {"id": "link", "metadata": public})
    ask("POST", "/contexts/link/fork", {"id": "link-of-link", "metadata": public})
    ask("DELETE", "/contexts/source?purge_after=5200w")

    ask("PUT", "/contexts/of-guest?user=guest-7", {})
    turn = begin("of-guest", "greeting-turn", cue={"id": "greeting", "text": "Greet the user."})
    ask("POST", turn, {"messages": [said("assistant", "Hello!")]})
    turn = begin("of-guest", "checked-turn", message=question, guard=True)
    (unchecked,) = ask("POST", turn, {"window": window})["unchecked"]
    ask("POST", turn, {"passed": [unchecked["key"]], "messages": [answer]})
    seq = ask("GET", "/contexts/of-guest")["preview_seq"]
    title = {"suggested_title": "An order", "suggested_title_seq": seq}
    ask("PATCH", "/contexts/of-guest/metadata", {"metadata": title})
    ask("POST", "/user-merges", {"user": "guest-7", "into": "dora"})

    ask("PUT", "/contexts/wide", {"metadata": {f"field{at}": at for at in range(100)}})


def begin_turn(ask: Ask, context_id: str, token: str, **more: Any) -> str:
    """Returns the path for the turn's writes."""
    ask("POST", f"/contexts/{context_id}/turns?create=true", {"token": token, **more})
    return f"/contexts/{context_id}/turns/{token}/messages"


def revise(url: str) -> None:
    """Change earlier messages, so that the second backup builds on the first."""
    ask = asking(url)
    ask("POST", "/contexts/edited/messages", {"message": said("user", "Or so?"), "replaces": 5})
    ask("PATCH", "/contexts/edited/messages/2/metadata", {"metadata": {"rating": "up"}})
    ask("PATCH", "/contexts/edited/metadata", {"metadata": {"title": "Edits"}})
    ask("PUT", "/contexts/edited/messages/4/hidden")
    append(ask, "edited", said("assistant", "It is", id="growing", open=True))
    summary = {"covers": [1, 4], "replacement": [said("user", "Two questions were answered.")]}
    ask("POST", "/contexts/summarized/compact", summary)
    ask("POST", "/contexts/agent/context", {"settings": {"token_budget": 500}})
    ask("PUT", "/contexts/fork/cleared", {"through": 1})
    ask("DELETE", "/contexts/erased/messages/3")
    ask("DELETE", "/contexts/deleted")
    ask("DELETE", "/contexts/purged?purge=true")
    thanks = {"message": said("assistant", "You are welcome.", id="once")}
    httpx.post(
        f"{url}/v1/contexts/erased/messages", json=thanks, headers={"Idempotency-Key": "once"}
    ).raise_for_status()


def readable(url: str) -> list[str]:
    """The paths of all that a client can read, and that does not depend on the day."""
    paths = ["/v1/policies", "/v1/profile?metadata.user=ana", "/v1/contexts/purged"]
    for context in contexts(url):
        base = f"/v1/contexts/{context['id']}"
        reads = ("/messages?limit=500&media=reference", "/context?format=openai&media=reference")
        paths += [base, *(base + each for each in reads)]
    return [
        *paths,
        "/v1/contexts/edited/messages?branch=all",
        "/v1/contexts/photos/context?format=anthropic&media=reference",
        "/v1/contexts/agent/context?explain=true",
        "/v1/contexts/diary/context?explain=true",
        "/v1/contexts/summarized/context?at_version=2",
        "/v1/contexts/requests/context?format=openai&for_seq=2",
        "/v1/contexts/requests/context?format=openai&for_seq=4",
        "/v1/contexts/team/messages?user=ben",
        "/v1/contexts/billed/messages?user=emil",
        "/v1/contexts/billed/own",
        "/v1/contexts?metadata.field99=99",
        "/v1/contexts/copied/messages?branch=all",
        "/v1/contexts/erased/search?q=Answer",
        *(f'/v1/chat-lists {{"user": "{user}"}}' for user in ("dora", "emil")),
        *(f'/v1/accounts/usage {{"since": "2026-01-01T00:00:00Z", "by": "{by}"}}' for by in GROUPS),
        f"/v1/contexts/fork/files/{sha256(PICTURE).hexdigest()}",
    ]


def asking(url: str) -> Ask:
    return lambda method, path, body=None: send(f"{url}/v1{path}", method, body)


def said(role: str, content: Any, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


def tool_turn(number: int) -> list[dict[str, Any]]:
    function = {"name": "order", "arguments": json.dumps({"id": f"A-{number}7731"})}
    calls = [{"id": f"call_{number}", "type": "function", "function": function}]
    rows = json.dumps([{"item": item, "state": "shipped"} for item in range(12)])
    return [
        said("user", f"Where is order A-{number}7731?"),
        said("assistant", None, tool_calls=calls),
        said("tool", rows, tool_call_id=f"call_{number}"),
        said("assistant", "It has been shipped."),
    ]


def append(ask: Ask, context_id: str, *messages: dict[str, Any]) -> None:
    ask("POST", f"/contexts/{context_id}/messages?create=true", {"messages": messages})


def contexts(url: str) -> list[dict[str, Any]]:
    return list(call(f"{url}/v1/contexts?status=any&limit=100")[1]["contexts"])


def is_archived(url: str, dsn: str) -> bool:
    held = query(dsn, "SELECT context_id, revision FROM contextstore.contexts")
    return set(held) == {(context["id"], context["revision"]) for context in contexts(url)}


def back_up(url: str, destination: Path) -> None:
    done = run_command("backup", "create", str(destination), "--url", url)
    assert done.returncode == 0, done.stderr


def dump(dsn: str) -> str:
    """Without the comments, and without commands that only new versions of psql have."""
    words = [str(programs() / "pg_dump"), dsn, "--no-owner", "--schema=contextstore"]
    lines = subprocess.run(words, check=True, capture_output=True, text=True).stdout.splitlines()
    noise = ("--", "\\restrict", "\\unrestrict", "SET transaction_timeout")
    return "".join(f"{line}\n" for line in lines if line and not line.startswith(noise))


def without_machine(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leaves out the owner, and the files that a node makes again."""
    if Path(member.name).name.startswith(("ballast", "ticket.")):
        return None
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


if __name__ == "__main__":
    main()
