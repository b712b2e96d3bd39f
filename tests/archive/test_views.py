"""The SQL views look the same for every SDK, and agree with the API."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from random import Random
from typing import Any

import asyncpg
import pytest

from context_node.jobs.archive.view_comments import VIEWS
from formats.conversations import DIALECTS, conversations, is_models
from support.api.turn_calls import MODEL, Talk
from support.archive import archive_calls
from support.archive.archive_rows import query, until_found
from support.archive.archived_nodes import archived_node
from support.archive.view_checks import (
    MANUAL,
    QUESTIONS,
    assert_answers_agree,
    assert_views_agree,
    question,
)
from support.backups.moves import previous_level
from support.gateway.gateways import running_gateway, user
from support.gateway.model_server import running_model
from support.machine.effort import seeds
from support.machine.waiting import wait_until
from support.nodes.in_process import Served, http_api
from support.nodes.processes import running_node

ASKED, ARGS, ERROR, ANSWER = "Where is my order?", {"id": 7}, "Error: timed out", "I cannot tell."
TEXT = {"type": "text", "text": ANSWER}
FUNCTION = {"name": "find", "arguments": '{"id":7}'}
# fmt: off
TURNS: dict[str, list[dict[str, Any]]] = {
    "openai": [
        {"role": "assistant",
         "tool_calls": [{"id": "c", "type": "function", "function": FUNCTION}]},
        {"role": "tool", "tool_call_id": "c", "content": ERROR},
        {"role": "assistant", "content": ANSWER},
    ],
    "anthropic": [
        {"role": "assistant",
         "content": [{"type": "tool_use", "id": "c", "name": "find", "input": ARGS}]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "is_error": True,
                                      "content": [{"type": "text", "text": ERROR}]}]},
        {"role": "assistant",
         "content": [{"type": "thinking", "thinking": "Hm.", "signature": "s"}, TEXT]},
    ],
    "ai-sdk": [
        {"id": "a", "role": "assistant", "parts": [
            {"type": "step-start"},
            {"type": "tool-find", "toolCallId": "c", "state": "output-error", "input": ARGS,
             "errorText": ERROR},
            TEXT,
        ]},
    ],
}
HOSTED = [
    {"type": "server_tool_use", "id": "s", "name": "web_fetch", "input": {}},
    {"type": "web_fetch_tool_result", "tool_use_id": "s",
     "content": {"type": "web_fetch_tool_result_error", "error_code": "url_not_accessible"}},
    {"type": "web_search_call", "id": "w", "status": "completed", "action": {"type": "search"}},
    {"type": "mcp_call", "id": "m", "name": "roll", "arguments": "{}",
     "output": "4", "error": None},
]
RUN = {"name": "nova_code_interpreter", "input": ARGS, "type": "server_tool_use"}
HOSTED_BY_FORMAT = {
    "gemini": {"role": "model", "parts": [
        {"executableCode": {"language": "PYTHON", "code": "1/0"}},
        {"codeExecutionResult": {"outcome": "OUTCOME_FAILED", "output": "ZeroDivisionError"}},
        {"executable_code": {"language": "PYTHON", "code": "print(2)"}},
        {"code_execution_result": {"outcome": "OUTCOME_OK", "output": "2"}},
        {"toolCall": {"id": "g", "toolType": "GOOGLE_SEARCH_WEB", "args": ARGS}},
        {"toolResponse": {"id": "g", "toolType": "GOOGLE_SEARCH_WEB", "response": {"hits": 1}}},
        {"functionCall": {"id": "f", "name": "find", "args": ARGS}},
    ]},
    "bedrock": {"role": "assistant", "content": [
        {"toolUse": {"toolUseId": "a", **RUN}},
        {"toolUse": {"toolUseId": "b", **RUN}},
        {"toolResult": {"toolUseId": "b", "content": [{"json": 1}], "status": "error"}},
        {"toolResult": {"toolUseId": "a", "content": [{"json": 4}]}},
    ]},
}
# fmt: on


@asynccontextmanager
async def serving(folder: Path, dsn: str) -> AsyncIterator[tuple[Served, Any]]:
    async with (
        archived_node(folder, dsn, tail_keep=None, shards=2) as node,
        http_api(node.service) as api,
    ):
        yield Served(node.life, api, node.life.clock), node.archived


@pytest.mark.slow
async def test_the_queries_of_the_manual_count_each_turn_once(dsn: str, tmp_path: Path) -> None:
    usage = {"input_tokens": 100, "output_tokens": 10, "model": "m"}
    async with serving(tmp_path, dsn) as (one, archived):
        for name, (*steps, answer) in TURNS.items():
            await one.chat(name, ASKED, metadata={"user": "ana"})
            ended = {**answer, "usage": usage, "metadata": {"ending": "stopped"}}
            path = f"/contexts/{name}/messages"
            seq = (await one.ask("POST", path, {"messages": [*steps, ended]}))["seq"]
            await one.ask("PATCH", f"{path}/{seq}/metadata", {"metadata": {"rating": "down"}})
        await one.fork("anthropic", id="chat-42")
        await one.ask("PUT", "/contexts/chat-42", {"metadata": {"title": "Shared"}})
        await one.ask("POST", "/usage", {"usage": usage, "model": "m"})
        await archived()
        await one.node.flush_all()
        await until_found(dsn, "SELECT sum(calls) FROM contextstore.usage", [(4,)])

    connection = await asyncpg.connect(dsn)
    await connection.execute(re.findall(r"(?s)```sql\n(.*?)```", MANUAL)[0] + "SET ROLE analyst")
    said, billed, users, tools, rated, endings = [
        [*map(tuple, await connection.fetch(sql))] for sql in QUESTIONS.values()
    ]
    for view in VIEWS:
        await connection.execute(f"TABLE contextstore.{view.name}")  # The analyst may read it.
    await connection.close()

    assert said == [("user", ASKED), ("assistant", ANSWER)]
    assert [row[1:] for row in billed] == [("m", 400, 40)]
    assert [row[1:] for row in users] == [("ana", 300, 30), ("(no stored answer)", 100, 10)]
    assert tools == [("find", 3, 3)], "OpenAI's format has no mark, but the text shows the error."
    assert [text for _, _, text in rated] == [ANSWER] * 3
    assert [row[1:] for row in endings] == [("stopped", 3)]
    questions = "SELECT text FROM contextstore.chat_messages WHERE role = 'user' AND NOT is_copy"
    assert await query(dsn, questions) == [(ASKED,)] * 3
    calls = await query(dsn, "SELECT input, output FROM contextstore.tool_calls")
    assert calls == [('{"id": 7}', ERROR)] * 3


@pytest.mark.slow
async def test_hosted_tools_and_text_that_jsonb_refuses_are_there(dsn: str, tmp_path: Path) -> None:
    async with serving(tmp_path, dsn) as (one, archived):
        parts = [*HOSTED, {"type": "text", "text": "a\0\0\\u0000"}]
        message = {"role": "assistant", "parts": parts}
        await one.ask("POST", "/contexts/c/messages?create=true&format=parts", {"message": message})
        await archived()
    assert await query(dsn, "SELECT tool, status FROM contextstore.tool_calls ORDER BY 1") == [
        ("roll", "succeeded"),
        ("web_fetch", "failed"),
        ("web_search", "succeeded"),
    ]
    texts = await query(dsn, "SELECT text FROM contextstore.chat_messages")
    assert texts == [("a\ufffd\ufffd\\u0000",)]


async def test_the_tools_that_gemini_and_bedrock_run_are_calls(dsn: str, tmp_path: Path) -> None:
    async with serving(tmp_path, dsn) as (one, archived):
        for name, message in HOSTED_BY_FORMAT.items():
            path = f"/contexts/{name}/messages?create=true&format={name}"
            await one.ask("POST", path, {"message": message})
        await archived()
    calls = "SELECT position, tool, status, output FROM contextstore.tool_calls"
    assert await query(dsn, f"{calls} ORDER BY context_id, position") == [
        (1, "nova_code_interpreter", "succeeded", '[{"json": 4}]'),
        (2, "nova_code_interpreter", "failed", '[{"json": 1}]'),
        (1, "code_execution", "failed", "ZeroDivisionError"),
        (3, "code_execution", "succeeded", "2"),
        (5, "GOOGLE_SEARCH_WEB", "succeeded", '{"hits": 1}'),
        (7, "find", "unanswered", None),
    ]


async def test_every_view_and_column_has_its_comment(dsn: str, tmp_path: Path) -> None:
    async with serving(tmp_path, dsn) as (one, archived):
        await one.chat("chat", ASKED)
        await archived()
    comments = """
        SELECT relname, obj_description(pg_class.oid), attname, col_description(attrelid, attnum)
        FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid
        WHERE relnamespace = 'contextstore'::regnamespace AND relkind = 'v' AND relname !~ '^_'
        ORDER BY relname, attnum
    """
    assert await query(dsn, comments) == [
        (view.name, view.meaning, *column)
        for view in sorted(VIEWS, key=lambda view: view.name)
        for column in view.columns.items()
    ]


@pytest.mark.parametrize("level", [nullcontext, previous_level])
async def test_a_bad_rating_has_the_text_of_its_whole_answer(dsn: str, tmp_path: Path, level):
    async with serving(tmp_path, dsn) as (one, archived):
        chat = Talk(one)
        with level():
            await chat.ask("Q")
            await chat.use_tool("Q", "Found")
            await chat.write("Q", MODEL.answer("Broken"), ending="failed")
            await chat.talk("Q", "It is 42.", token="retry")
            await chat.append(*MODEL.answer("This is the staff."))
        shown = (await chat.call("GET", "/ui/messages"))["messages"][1]["id"]
        await chat.call("PATCH", f"/messages/by-id/{shown}/metadata", metadata={"rating": "down"})
        await archived()
        await assert_answers_agree(one.api, dsn, "chat")

    assert await query(dsn, question("rated down")) == [("chat", 2, "It is 42.")]
    assert await query(dsn, "SELECT seqs, ending FROM contextstore.answers ORDER BY seq") == [
        ([2, 3, 5], "completed"),
        ([4], "failed"),
        ([6], None),
    ]


async def test_sql_finds_each_persons_rating_until_they_are_erased(dsn: str, tmp_path: Path):
    by_person = "SELECT rater_id, rating FROM contextstore.ratings ORDER BY rater_id"
    of_message = "SELECT rating FROM contextstore.chat_messages WHERE seq = 2"
    async with serving(tmp_path, dsn) as (one, archived):
        chat = Talk(one)
        await chat.talk("Q", "It is 42.")
        await chat.invite("bob")
        for rater, rating in ("bob", "down"), ("ann", "up"):
            path = f"/messages/2/metadata?user={rater}"
            await chat.call("PATCH", path, metadata={"rating": rating})
        await archived()
        assert await query(dsn, question("rated down")) == [("chat", 2, "It is 42.")]
        assert await query(dsn, by_person) == [("ann", "up"), ("bob", "down")]

        await one.ask("POST", "/erasures", {"metadata": {"user": "bob"}})
        await archived()
        assert await query(dsn, by_person) == [("ann", "up")]
        assert await query(dsn, of_message) == [("up",)]


async def test_the_archive_has_the_title_that_the_node_shows(dsn: str, tmp_path: Path) -> None:
    typed = {"none": None, "blank": " \n", "number": 7, "long": "é" * 300, "plain": " Mine "}
    async with serving(tmp_path, dsn) as (one, archived):
        for name, title in typed.items():
            await one.chat(name, ASKED, metadata={"title": title})
            await one.chat(f"{name}-g", ASKED, metadata={"title": title, "suggested_title": "Made"})
        await archived()
        listed = (await one.ask("GET", "/contexts"))["contexts"]

    shown = {chat["id"]: chat["title"] for chat in listed}
    assert dict(await query(dsn, "SELECT context_id, title FROM contextstore.chats")) == shown
    assert set(shown.values()) == {ASKED, "Made", "Mine", "é" * 200}


async def test_parallel_calls_with_one_id_get_their_own_results(dsn: str, tmp_path: Path) -> None:
    call, result, _ = TURNS["openai"]
    messages = [call | {"tool_calls": call["tool_calls"] * 2}, result, result | {"content": "B"}]
    async with serving(tmp_path, dsn) as (one, archived):
        await one.chat("c", metadata={"user": "bob", "title": "\0"})
        await one.ask("POST", "/contexts/c/messages", {"messages": messages})
        await archived()
    calls = await query(
        dsn, "SELECT user_id, output FROM contextstore.tool_calls ORDER BY position"
    )
    assert calls == [("bob", ERROR), ("bob", "B")]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
@pytest.mark.parametrize("dialect", DIALECTS)
async def test_the_views_agree_with_the_api(dsn: str, tmp_path: Path, dialect: str) -> None:
    async with serving(tmp_path, dsn) as (one, archived):
        for conversation in conversations(seeds(20), dialect):
            random, name = Random(conversation.seed), f"chat-{conversation.seed}"
            copied = {name: 0}
            await one.chat(name, metadata={"user": "ana"})
            for message in conversation.messages:
                path = f"/contexts/{name}"
                usage = {"usage": {"input_tokens": 9}} if is_models(message) else {}
                body = {"message": message | usage}
                last = (await one.ask("POST", f"{path}/messages?format={dialect}", body))["seq"]
                seq = random.randint(max(1, last - 3), last)
                match random.randrange(15):
                    case 0 if seq > copied[name]:
                        await one.ask("PUT", f"{path}/branch", {"head": seq})
                    case 1 if seq > copied[name]:
                        copied[name := await one.fork(name, seq=seq)] = seq
                    case 2:
                        await one.ask("DELETE", f"{path}/messages/{seq}")
                    case 3:
                        patch = {"metadata": {"rating": "down", "model": None}}
                        await one.ask("PATCH", f"{path}/messages/{last}/metadata", patch)
            whole, body = f"whole-{conversation.seed}", {"messages": conversation.messages}
            await one.ask("POST", f"/contexts/{whole}/messages?create=true&format={dialect}", body)
            await archived()
            await assert_answers_agree(one.api, dsn, whole)
            for name, seq in copied.items():
                await assert_views_agree(one.api, dsn, name, seq)


@pytest.mark.slow
@pytest.mark.full
def test_short_chats_of_the_gateway_add_up_to_the_models_bill(dsn: str, tmp_path: Path) -> None:
    with (
        running_node(tmp_path, *archive_calls.QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn) as node,
        running_model() as model,
        running_gateway(node.url, model.url) as gateway,
    ):
        for turns in 1, 2, 3:
            history = []
            for turn in range(turns):
                history.append(user(f"Question {turn} of {turns}"))
                history.append(gateway.chat(history, user="ana").json()["choices"][0]["message"])
        billed = sum(each["prompt_tokens"] for each in model.usages)
        archive_calls.wait_for_tables(dsn)
        for sql in question("billed"), question("each user"):
            wait_until(
                lambda sql=sql: sum(row[2] for row in archive_calls.query(dsn, sql)) == billed,
                "the whole bill",
            )
