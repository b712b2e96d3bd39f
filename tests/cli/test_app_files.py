"""The logs of agents and the exports of chat apps, in small files shaped like real ones."""

import html
import io
import json
from pathlib import Path
from typing import Any

import pytest

from context_windows.errors import InvalidFileError
from context_windows.formats.reading.usage import read_usage
from context_windows.readers.files import Conversation, ConversationFile, open_conversations
from support.formats.said_texts import check_nothing_is_lost

Json = dict[str, Any]
TIME = "2026-03-01T10:00:00.000Z"


def read(*lines: Json | list[Json] | str) -> Conversation:
    text = "\n".join(line if isinstance(line, str) else json.dumps(line) for line in lines)
    file = ConversationFile(io.BufferedReader(io.BytesIO(text.encode())), None)
    (entry,) = iter(file.next, None)
    assert entry.conversation, entry.problem
    check_nothing_is_lost([each for each in lines if not isinstance(each, str)], entry.conversation)
    return entry.conversation


def outline(messages: list[Json]) -> list[str]:
    """Each message as its role, and the text, tool or output of each part."""
    return [
        f"{message['role']}: "
        + " + ".join(
            part.get("text") or part.get("name") or part["output"] for part in message["parts"]
        )
        for message in messages
    ]


def shown(chat: Conversation) -> list[str]:
    """The active branch, as a model gets it."""
    branch, seq = [], chat.head_seq
    while seq:
        branch.append(chat.messages[seq - 1])
        seq = branch[-1].get("parent", seq - 1)
    return outline([message for message in reversed(branch) if not message.get("hidden")])


def line(kind: str, uuid: str, parent: str | None, **fields: Any) -> Json:
    common = {"isSidechain": False, "sessionId": "s1", "timestamp": TIME}
    return {"type": kind, "uuid": uuid, "parentUuid": parent, **common, **fields}


def user(uuid: str, parent: str | None, content: Any, **fields: Any) -> Json:
    return line("user", uuid, parent, message={"role": "user", "content": content}, **fields)


def answer(uuid: str, parent: str, block: Json | str, id: str = "", output: int = 1) -> Json:
    usage = {"input_tokens": 3, "cache_read_input_tokens": 100, "output_tokens": output}
    content = [{"type": "text", "text": block} if isinstance(block, str) else block]
    message = {"id": id or uuid, "model": "claude-opus-4-6", "content": content, "usage": usage}
    return line("assistant", uuid, parent, message=message)


def call(name: str) -> Json:
    return {"type": "tool_use", "id": name, "name": name, "input": {}}


def result(uuid: str, parent: str, name: str) -> Json:
    return user(uuid, parent, [{"type": "tool_result", "tool_use_id": name, "content": uuid}])


def test_claude_codes_lines_of_one_answer_are_one_message_with_all_results() -> None:
    chat = read(
        {"type": "a-type-of-the-future"},
        {"type": "file-history-snapshot", "snapshot": {}},
        user("u", None, "Go."),
        answer("a1", "u", {"type": "thinking", "thinking": "Hm.", "signature": "x"}, "m"),
        answer("a2", "a1", call("Skill"), "m"),
        result("r1", "a2", "Skill"),
        user("skill", "r1", "The skill.", isMeta=True),
        answer("a3", "a2", call("Read"), "m", output=40),
        result("r2", "a3", "Read"),
    )

    assert shown(chat) == [
        *("user: Go.", "assistant: Hm. + Skill + Read"),
        *("tool: r1", "tool: r2", "user: The skill."),
    ]
    (usage,) = [each["usage"] for each in chat.messages if "usage" in each]
    assert (usage["model"], *read_usage(usage)[:3]) == ("claude-opus-4-6", 103, 40, 100)
    assert {each["inserted_at"] for each in chat.messages} == {TIME}
    assert (chat.id, chat.left_out) == ("s1", {})


def test_a_rewind_of_claude_code_is_a_branch_but_a_stale_parent_is_not() -> None:
    chat = read(
        user("u1", None, "One."),
        answer("a1", "u1", "1"),
        line("progress", "hook", "u1"),
        user("u2", "hook", "Two."),
        answer("a2", "u2", "2"),
        user("u3", "a2", "Oops."),
        answer("a3", "u3", "?"),
        line("progress", "other-hook", "a2"),
        user("u4", "other-hook", "Three."),
    )

    assert shown(chat) == [
        *("user: One.", "assistant: 1", "user: Two.", "assistant: 2", "user: Three."),
    ]
    assert len(chat.messages) == 7


def test_a_context_that_claude_code_cleared_for_a_plan_is_a_compaction() -> None:
    plan = user("u2", "hook", "Implement the following plan: A.")
    chat = read(
        user("u1", None, "Plan."), answer("a", "u1", "A"), line("progress", "hook", None), plan
    )

    assert len(shown(chat)) == 3
    assert [(each.after_seq, each.replacement) for each in chat.compactions] == [(2, [])]


def test_broken_lines_and_sub_agents_are_reported_and_the_rest_is_read() -> None:
    aside = user("x", None, "Search.", isSidechain=True, agentId="helper")
    chat = read("{cut", user("u", None, "Go."), '{"type": REDACTED', result("r", "a", "ls"), aside)

    assert shown(chat) == ["user: Go."]
    assert chat.left_out == {
        "lines that are not JSON objects": 2,
        "results without a call": 1,
        "lines of sub-agents": 1,
    }
    assert (read(aside).id, shown(read(aside))) == ("s1:helper", ["user: Search."])


def test_claude_codes_compactions_are_recorded_and_the_model_gets_the_full_history() -> None:
    kept = {"preservedSegment": {"headUuid": "a2"}}
    cleared = {"compactedToolIds": ["ls"]}
    chat = read(
        user("u", None, "Go."),
        answer("a1", "u", "1"),
        answer("a2", "a1", call("ls")),
        result("r", "a2", "ls"),
        line("system", "b", None, subtype="compact_boundary", compactMetadata=kept),
        user("s", "b", "So far.", isCompactSummary=True),
        answer("a3", "s", "3"),
        line("system", "c", "a3", subtype="microcompact_boundary", microcompactMetadata=cleared),
    )

    assert shown(chat) == ["user: Go.", "assistant: 1", "assistant: ls", "tool: r", "assistant: 3"]
    summary, gone = ["user: So far.", "assistant: ls"], "tool: [Old tool result content cleared]"
    assert [(each.after_seq, outline(each.replacement)) for each in chat.compactions] == [
        (4, [*summary, "tool: r"]),
        (6, [*summary, gone, "assistant: 3"]),
    ]
    assert chat.notes["Compactions by the app, whose earlier messages are kept in full"] == 2


@pytest.mark.parametrize(
    ("text", "is_typed"),
    [
        ("<system-reminder>Be brief.</system-reminder>", False),
        ("<system-reminder>Be brief.</system-reminder>\nFix it.", True),
        ("<local-command-stdout>Bye!</local-command-stdout>", False),
        ("<task-notification>Done.</task-notification>\nRead the output.", False),
        ("[Request interrupted by user]", False),
        ("<command-name>/exit</command-name>\n<command-args></command-args>", False),
        ("<command-name>/fix</command-name>\n<command-args>the test</command-args>", True),
        ("<div>Why is this red?</div>", True),
    ],
)
def test_text_that_claude_code_wrote_as_the_user_is_marked(text: str, is_typed: bool) -> None:
    queued = line("attachment", "q", "u", attachment={"type": "queued_command", "prompt": text})
    chat = read(user("u", None, text), queued)

    assert shown(chat) == [f"user: {text}"] * 2
    metadata = None if is_typed else {"typed": False}
    assert [each.get("metadata") for each in chat.messages] == [metadata] * 2


def codex(kind: str, **payload: Any) -> Json:
    return {"timestamp": TIME, "type": kind, "payload": payload}


def said(role: str, text: str) -> Json:
    return codex("response_item", type="message", role=role, content=[{"text": text}])


def counted(total: int, **last: int) -> Json:
    info = {"total_token_usage": {"total_tokens": total}, "last_token_usage": last}
    return codex("event_msg", type="token_count", info=info)


def test_codex_has_each_message_and_each_count_once() -> None:
    chat = read(
        codex("session_meta", id="s1", base_instructions={"text": "You code."}),
        said("user", "# AGENTS.md instructions for /app"),
        said("user", "<environment_context>sh</environment_context>"),
        codex("turn_context", model="gpt-5.5"),
        said("user", "<b>Go.</b>"),
        codex("event_msg", type="user_message", message="<b>Go.</b>"),
        codex("event_msg", type="agent_message", message="Yes."),
        said("assistant", "Yes."),
        codex("response_item", type="function_call", name="sh", arguments='{"c": 1}', call_id="a"),
        codex("response_item", type="custom_tool_call", name="patch", input="+x", call_id="b"),
        codex("response_item", type="custom_tool_call_output", call_id="b", output="B"),
        codex("response_item", type="function_call_output", call_id="a", output="A"),
        counted(105, input_tokens=100, cached_input_tokens=60, output_tokens=5),
        said("assistant", "Done."),
        counted(105, input_tokens=100, cached_input_tokens=60, output_tokens=5),
        counted(227, input_tokens=120, output_tokens=2),
    )

    assert shown(chat)[2:] == [
        *("user: <b>Go.</b>", "assistant: Yes. + sh + patch"),
        *("tool: A", "tool: B", "assistant: Done."),
    ]
    assert [each.get("metadata") for each in chat.messages[:3]] == [{"typed": False}] * 2 + [None]
    assert [part["input"] for part in chat.messages[3]["parts"][1:]] == [{"c": 1}, {"input": "+x"}]
    usages = [each["usage"] for each in chat.messages if "usage" in each]
    assert [(each["model"], *read_usage(each)[:3]) for each in usages] == [
        ("gpt-5.5", 100, 5, 60),
        ("gpt-5.5", 120, 2, 0),
    ]
    assert (chat.id, chat.config["instructions"], chat.left_out) == ("s1", "You code.", {})


@pytest.mark.parametrize("encrypted", ["x" * 5333, "REDACTED"], ids=["whole", "redacted"])
def test_an_encrypted_summary_of_codex_is_a_placeholder_of_its_size(encrypted: str) -> None:
    history = [
        said("user", "Go.")["payload"],
        {"type": "compaction", "encrypted_content": encrypted},
    ]
    chat = read(
        said("user", "Go."),
        said("assistant", "1"),
        codex("compacted", message="", replacement_history=history),
        counted(9, input_tokens=0, total_tokens=1020),
        said("assistant", "2"),
    )

    assert shown(chat) == ["user: Go.", "assistant: 1", "assistant: 2"]
    (compaction,) = chat.compactions
    prompt, summary = outline(compaction.replacement)
    assert (compaction.after_seq, prompt) == (2, "user: Go.")
    assert len(summary.split()) == pytest.approx(1000, abs=20)


def test_a_rollback_of_codex_is_a_branch() -> None:
    chat = read(
        *(said("user", "One."), said("assistant", "1")),
        *(said("user", "Oops."), said("assistant", "?")),
        codex("event_msg", type="thread_rolled_back", num_turns=1),
        said("user", "Two."),
    )

    assert shown(chat) == ["user: One.", "assistant: 1", "user: Two."]


GEMINI = {"sessionId": "s1", "projectHash": "p", "startTime": TIME}
GEMINI_QUESTION = {"id": "u", "type": "user", "content": [{"text": "Go."}]}
GEMINI_RESULT = [{"functionResponse": {"id": "c", "response": {"output": "a.txt"}}}]
GEMINI_ANSWER = {
    "id": "a",
    "type": "gemini",
    "content": "Yes.",
    "model": "gemini-3",
    "thoughts": [{"description": "Hm."}],
    "toolCalls": [{"id": "c", "name": "ls", "args": {}, "result": GEMINI_RESULT}],
    "tokens": {"input": 100, "output": 5, "cached": 60, "thoughts": 2},
}
GEMINI_SESSION = GEMINI | {"messages": [GEMINI_QUESTION, GEMINI_ANSWER]}
GEMINI_LINES = [
    *(GEMINI, GEMINI_QUESTION, {"id": "a", "type": "gemini", "content": "Yes."}, GEMINI_ANSWER),
    {"id": "r", "type": "user", "content": GEMINI_RESULT},
    {"id": "x", "type": "user", "content": "Oops."},
    *({"$set": {"lastUpdated": TIME}}, {"$rewindTo": "x"}),
]


@pytest.mark.parametrize(
    "lines",
    [[json.dumps(GEMINI_SESSION, indent=2)], [GEMINI_SESSION], GEMINI_LINES],
    ids=["indented", "compact", "lines"],
)
def test_gemini_cli_has_its_answers_and_calls(lines: list[Any]) -> None:
    chat = read(*lines)

    assert shown(chat) == ["user: Go.", "assistant: Hm. + Yes. + ls", "tool: a.txt"]
    assert read_usage(chat.messages[1]["usage"])[:3] == (100, 7, 60)
    assert (chat.id, chat.left_out) == ("s1", {})


def test_pi_has_its_usage_and_compactions_and_survives_a_broken_line() -> None:
    def entry(id: str, parent: str | None, role: str, **fields: Any) -> Json:
        message = {"role": role, "content": id, **fields}
        return {"type": "message", "id": id, "parentId": parent, "message": message}

    chat = read(
        {"type": "session", "id": "s1"},
        entry("u", None, "user"),
        '{"type": "message", "id": "broken"',
        entry("a", "broken", "assistant", usage={"input": 3, "cacheRead": 100, "output": 5}),
        {"type": "compaction", "id": "c", "parentId": "a", "summary": "S", "firstKeptEntryId": "a"},
    )

    assert shown(chat) == ["user: u", "assistant: a"]
    assert read_usage(chat.messages[1]["usage"])[:3] == (103, 5, 100)
    assert outline(chat.compactions[0].replacement) == ["user: S", "assistant: a"]


def test_swe_agent_has_its_calls_and_only_the_task_is_typed() -> None:
    calls = [{"id": "c", "type": "function", "function": {"name": "ls", "arguments": "{}"}}]
    history = [
        {"role": "user", "content": "Fix it."},
        {"role": "assistant", "content": "Look.", "action": "ls", "tool_calls": calls},
        {"role": "tool", "content": [{"type": "text", "text": "a.py"}], "tool_call_ids": ["c"]},
        {"role": "user", "content": "Exit code 1"},
    ]
    record = {"trajectory": [], "history": [each | {"agent": "main"} for each in history]}
    chat = read(json.dumps(record, indent=2))

    assert shown(chat) == [
        "user: Fix it.",
        "assistant: Look. + ls",
        "tool: a.py",
        "user: Exit code 1",
    ]
    assert [each.get("metadata") for each in chat.messages] == [None] * 3 + [{"typed": False}]


ARGUMENTS = html.escape(json.dumps('{"city": "Oslo"}'))
WITH_DETAILS = (
    '<details type="reasoning" done="true">\n<summary>Thought</summary>\n&gt; Hm.\n</details>\n'
    f'<details type="tool_calls" id="c" name="weather" arguments="{ARGUMENTS}"'
    ' result="&quot;Rain&quot;">\n<summary>Tool Executed</summary>\n</details>\nIt rains.'
)
ITEMS = [
    {"type": "reasoning", "content": [{"type": "output_text", "text": "Hm."}]},
    {"type": "function_call", "call_id": "c", "name": "weather", "arguments": '{"city": "Oslo"}'},
    {"type": "function_call_output", "call_id": "c", "output": "Rain"},
    {"type": "message", "content": [{"type": "output_text", "text": "It rains."}]},
]
WEATHER = ["user: Oslo?", "assistant: Hm. + weather", "tool: Rain", "assistant: It rains."]


@pytest.mark.parametrize("steps", [{"content": WITH_DETAILS}, {"content": "", "output": ITEMS}])
def test_open_webui_ends_on_the_branch_that_it_shows(steps: Json) -> None:
    messages = {
        "u": {"role": "user", "content": "Oslo?", "parentId": None, "timestamp": 1_700_000_000},
        "a": {"role": "assistant", "parentId": "u", "timestamp": 1_700_000_001, **steps},
        "b": {"role": "assistant", "content": "Sun.", "parentId": "u", "timestamp": 1_700_000_002},
    }
    history = {"messages": messages, "currentId": "a"}
    chat = read([{"id": "c1", "user_id": "ann", "chat": {"history": history}}])

    assert shown(chat) == WEATHER
    assert chat.messages[1]["parts"][1]["input"] == {"city": "Oslo"}
    assert (chat.id, len(chat.messages), chat.config["metadata"]) == ("c1", 5, {"user_id": "ann"})


@pytest.mark.parametrize("is_nested", [False, True])
def test_librechats_regenerated_answers_do_not_reach_the_model(is_nested: bool) -> None:
    steps = [
        {"type": "think", "think": "Hm."},
        {"type": "tool_call", "tool_call": {"name": "weather", "args": "{}", "output": "Rain"}},
        {"type": "text", "text": "It rains."},
    ]
    question = {"messageId": "u", "isCreatedByUser": True, "parentMessageId": "0", "text": "Oslo?"}
    reply = {"isCreatedByUser": False, "parentMessageId": "u"}
    answers = [
        reply | {"messageId": "a", "text": "Sun."},
        reply | {"messageId": "b", "content": steps},
    ]
    nested = {"messagesTree": [question | {"children": answers}]}
    chat = read(
        {"conversationId": "c1"} | (nested if is_nested else {"messages": [question, *answers]})
    )

    assert shown(chat) == WEATHER
    assert (chat.id, len(chat.messages)) == ("c1", 5)


@pytest.mark.parametrize("indent", [None, 2])
def test_a_list_of_messages_is_one_conversation(indent: int | None) -> None:
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]

    assert read(json.dumps(messages, indent=indent)).messages == messages


def test_messages_that_share_a_parent_in_an_unknown_app_are_reported() -> None:
    chat = read([{"role": "assistant", "content": text, "parentId": "u"} for text in "ab"])

    assert chat.notes["Conversations whose messages share a parent id, read as one branch"] == 1


@pytest.mark.parametrize(
    "text",
    [
        '{"type": "session.start", "data": {}}\n{"type": "user.message", "data": {}}',
        '{"type": "session", "id": "s"}\n{"type": "turn", "text": "Hi"}',
        '{"type": "user", "parentUuid": null, "isSidechain": true, "message": {"parts": []}}',
        '{"messages": [{"id": "a", "type": "robot", "content": "An answer."}]}',
        '{\n"session_id": "s", "steps": []}',
        '[{"kind": "MessageEvent", "source": "user"}]',
    ],
)
def test_the_log_of_an_unknown_app_is_refused_by_name(tmp_path: Path, text: str) -> None:
    (tmp_path / "other.log").write_text(text)

    with (
        pytest.raises(InvalidFileError, match=r"(?s)other\.log: .*formats are read.*Claude Code"),
        open_conversations(str(tmp_path / "other.log")) as file,
    ):
        file.next()
