"""Compares the archive's SQL views with what the API returns, and reads the manual's queries."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from context_windows.messages.parts import CALL, RESULT, TEXT, is_denial, read_part
from support.api.http_api import Api
from support.archive.archive_rows import query

PAGE = (Path(__file__).parents[3] / "docs/operating/archive.md").read_text("utf-8")
MANUAL = PAGE[PAGE.index("## Reports in SQL") : PAGE.index("## Tables")]
QUESTIONS: dict[str, str] = dict(re.findall(r"### ([^\n]*\?)\n.*?```sql\n(.*?)```", MANUAL, re.S))

MESSAGES = "seq, text, is_active, is_erased, message_id, parent_seq, metadata"


def question(words: str) -> str:
    """The manual's query under the heading with these words."""
    (statement,) = [sql for heading, sql in QUESTIONS.items() if words in heading]
    return statement


async def assert_views_agree(api: Api, dsn: str, context_id: str, copied_seq: int = 0) -> None:
    """`copied_seq` is the last message that a fork got from its source."""

    async def rows(columns: str, view: str, order: str = "1") -> list[Any]:
        statement = f"SELECT {columns} FROM contextstore.{view} WHERE context_id = $1"
        return await query(dsn, f"{statement} ORDER BY {order}", context_id)

    path = f"/v1/contexts/{context_id}"
    chat = (await api.get(path)).json
    history, branch = [
        (await api.get(f"{path}/messages?limit=1000&media=reference&branch={name}")).json[
            "messages"
        ]
        for name in ("all", "active")
    ]
    history = json.loads(json.dumps(history[: chat["archived_seq"]]).replace(r"\u0000", r"\ufffd"))
    active = {each["seq"] for each in branch}
    title = chat["title"] and chat["title"].replace("\0", "\ufffd")

    assert await rows("user_id, title, message_count", "chats") == [
        (chat["metadata"].get("user"), title, len(history))
    ]
    assert [(*row[:-1], json.loads(row[-1])) for row in await rows(MESSAGES, "chat_messages")] == [
        (
            each["seq"],
            "\n".join(one.text for one in _pieces(each) if one.kind == TEXT and one.text) or None,
            each["seq"] in active,
            "erased" in each,
            each.get("id"),
            each.get("parent", each["seq"] - 1),
            each["metadata"],
        )
        for each in history
    ]
    own = history[copied_seq:]
    assert await rows("seq, input_tokens", "message_usage") == [
        (each["seq"], each["usage"]["input_tokens"]) for each in own if "usage" in each
    ]
    calls = await rows("seq, position, tool, status", "tool_calls", "1, 2")
    # The library passes hosted tools through unread, so it has no opinion on them.
    assert [
        call for call in calls if not _is_hosted(history[call[0] - 1]["parts"][call[1] - 1])
    ] == list(_calls(own, active))


async def assert_answers_agree(api: Api, dsn: str, context_id: str) -> None:
    """The view has the answers of the chat's page. A page leaves out steps without content."""
    shown = (await api.get(f"/v1/contexts/{context_id}/ui/messages?limit=1000")).json["messages"]
    positions = [each["metadata"]["stored"] for each in shown if each["role"] == "assistant"]
    archived_seq = (await api.get(f"/v1/contexts/{context_id}")).json["archived_seq"]
    expected = [at.get("seqs", [at["seq"]]) for at in positions if at["seq"] <= archived_seq]
    statement = "SELECT seqs FROM contextstore.answers WHERE context_id = $1 AND is_active"
    rows = await query(dsn, f"{statement} ORDER BY seq", context_id)
    on_page = {seq for seqs in expected for seq in seqs}
    found = [[seq for seq in seqs if seq in on_page] for (seqs,) in rows]
    assert [*filter(None, found)] == expected, (found, expected)


def _is_hosted(part: dict[str, Any]) -> bool:
    kind = part["type"]
    is_call = kind != "tool_call" and kind.endswith(("_call", "_tool_use"))
    return is_call or kind in ("gemini", "bedrock") or part.get("item") == "mcp_approval_request"


def _pieces(message: dict[str, Any]) -> list[Any]:
    return [one for at, part in enumerate(message["parts"]) for one in read_part(part, message, at)]


def _calls(messages: list[dict[str, Any]], active: set[int]) -> Iterator[tuple[int, int, str, str]]:
    pieces = [one for each in messages for one in _pieces(each) if one.kind in (CALL, RESULT)]
    for at, call in enumerate(pieces):
        if call.kind != CALL or _is_hosted(call.part):
            continue
        seq, status = call.message["seq"], "unanswered"
        twins = "state" not in call.part and sum(
            (one.kind, one.call_id, one.message["seq"]) == (CALL, call.call_id, seq)
            for one in pieces[:at]
        )
        for later in pieces[at + 1 :]:
            is_elsewhere = seq in active and later.message["seq"] not in active
            if later.call_id != call.call_id or is_elsewhere:
                continue
            if later.kind == CALL and later.message is not call.message:
                break
            is_own = later.part is call.part or "state" not in later.part
            if later.kind == RESULT and is_own and later.part.get("status") != "running":
                if (twins := twins - 1) >= 0:
                    continue
                has_error = later.is_error or (type(later.value) is dict and "error" in later.value)
                status = "denied" if is_denial(later.part) else ["succeeded", "failed"][has_error]
                break
        yield seq, call.position + 1, call.name, status
