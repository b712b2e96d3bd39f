"""The logs of coding agents, in small files with the shapes of real ones."""

import io
import json
from typing import Any

import pytest

from context_windows.exports.files import Conversation, ConversationFile
from context_windows.formats.usage import read_counts

Json = dict[str, Any]
TIME = "2026-03-01T10:00:00.000Z"


def read(*lines: Json | str) -> Conversation:
    text = "\n".join(line if isinstance(line, str) else json.dumps(line) for line in lines)
    file = ConversationFile(io.BufferedReader(io.BytesIO(text.encode())), None)
    (entry,) = iter(file.next, None)
    assert entry.conversation, entry.problem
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
    assert (usage["model"], *read_counts(usage)[:3]) == ("claude-opus-4-6", 103, 40, 100)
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
        user("u4", "a2", "Three."),
    )

    assert shown(chat) == [
        *("user: One.", "assistant: 1", "user: Two.", "assistant: 2", "user: Three."),
    ]
    assert len(chat.messages) == 7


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
    assert [(each["model"], *read_counts(each)[:3]) for each in usages] == [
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
