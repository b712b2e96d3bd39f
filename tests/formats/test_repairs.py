"""What a provider would refuse in every later request is repaired, and named in `omitted`."""

import json
from typing import Any

import pytest

from context_windows.formats import ProviderWindow, write_window
from formats.replays.chat import Chat, Policy
from support.contexts.rendered_windows import window_as
from support.formats.stored_messages import stored
from support.media import png

Json = dict[str, Any]

CLAUDE = "claude-opus-5-5"
ASKED = {"role": "user", "content": "And?"}
TOOL = {"name": "find", "input_schema": {"type": "object"}}
SHORT, LONG = {"type": "ephemeral"}, {"type": "ephemeral", "ttl": "1h"}


def text(said: str, **more: Any) -> Json:
    return {"type": "text", "text": said, **more}


def step(content: Any, **more: Any) -> list[Json]:
    call = {"type": "tool_use", "id": "a", "name": "find", "input": {"q": 1}}
    result = {"type": "tool_result", "tool_use_id": "a", "content": content, **more}
    return [ASKED, {"role": "assistant", "content": [call]}, {"role": "user", "content": [result]}]


def window(messages: list[Json], format: str = "anthropic", **settings: Any) -> ProviderWindow:
    return write_window(stored(messages, "anthropic"), format, CLAUDE, **settings)


def last_block(made: ProviderWindow) -> Any:
    return made.body["messages"][-1]["content"][-1]


def named(made: ProviderWindow) -> set[int | None]:
    return {each["seq"] for each in made.omitted}


def test_a_reference_to_a_tool_stays_only_while_the_request_may_have_the_tool() -> None:
    there, gone = ({"type": "tool_reference", "tool_name": name} for name in ("find", "old"))
    toolset = {"type": "mcp_toolset", "mcp_server_name": "shop"}

    made = window(step([gone, there]), tools=[TOOL])
    assert (last_block(made)["content"], named(made)) == ([there], {3})
    assert last_block(window(step([gone]), tools=[]))["content"] == "(no output)"
    for unknown in (None, [TOOL, toolset]):
        assert last_block(window(step([gone]), tools=unknown))["content"] == [gone]


def test_claudes_own_search_and_a_removal_name_no_tool_that_is_gone() -> None:
    search = {"type": "server_tool_use", "id": "s", "name": "tool_search_tool_bm25", "input": {}}
    found = {"tool_references": [{"type": "tool_reference", "tool_name": "old"}]}
    result = {"type": "tool_search_tool_result", "tool_use_id": "s", "content": found}
    removal = {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "old"}}
    answer = {"role": "assistant", "content": [search, result]}

    made = window([ASKED, answer, ASKED, {"role": "system", "content": [removal]}], tools=[TOOL])

    assert '"old"' not in json.dumps(made.body) and named(made) == {2, 4}


def test_no_cache_mark_of_an_hour_follows_one_of_five_minutes() -> None:
    def lifetimes(of_tool: Json, of_result: Json, last: Json) -> list[str]:
        question = {"role": "user", "content": [text("So?", cache_control=last)]}
        messages = [*step("42", cache_control=of_result), question]
        made = window(messages, tools=[{**TOOL, "cache_control": of_tool}])
        blocks = [made.body["tools"][0], *(one["content"][0] for one in made.body["messages"][2:])]
        found = [block["cache_control"].get("ttl", "") for block in blocks]
        assert bool(made.omitted) == ("5m" in found)
        return found

    assert lifetimes(LONG, LONG, SHORT) == ["1h", "1h", ""]
    assert lifetimes(LONG, SHORT, LONG) == ["1h", "", "5m"]
    assert lifetimes(SHORT, LONG, LONG) == ["", "5m", "5m"]


def test_the_same_holds_for_the_cache_points_of_bedrock() -> None:
    points = [{"cachePoint": {"type": "default", "ttl": ttl}} for ttl in ("5m", "1h")]
    said = {"role": "user", "content": [{"text": "A"}, points[0], {"text": "B"}, points[1]]}

    assert last_block(write_window(stored([said]), "bedrock", CLAUDE)) == points[0]


@pytest.mark.parametrize("format", ["anthropic", "bedrock", "openai", "ai-sdk"])
@pytest.mark.parametrize("union", ["anyOf", "oneOf", "allOf"])
def test_a_union_at_the_top_of_a_schema_becomes_one_object(union: str, format: str) -> None:
    by_id = {"properties": {"by": {"const": "id"}, "id": {}}, "required": ["by", "id"]}
    by_name = {"properties": {"by": {"const": "name"}}, "required": ["by"]}
    schema = {union: [by_id, {"$ref": "#/$defs/name"}], "$defs": {"name": by_name}}
    flat = {
        "$defs": {"name": by_name},
        "type": "object",
        "properties": {"by": {"anyOf": [{"const": "id"}, {"const": "name"}]}, "id": {}},
        "required": ["by", "id"] if union == "allOf" else ["by"],
    }

    made = window([ASKED], format, tools=[{**TOOL, "input_schema": schema}])

    assert json.dumps(flat) in json.dumps(made.body)
    assert [(each["setting"], each["part"]) for each in made.omitted] == [("tools", 0)]


def test_a_union_within_the_union_keeps_its_properties_also_if_it_refers_to_itself() -> None:
    a, b, c = ({"properties": {name: {}, "id": {}}, "required": [name, "id"]} for name in "abc")
    defined = {"more": {"oneOf": [c, {"allOf": [b, {"$ref": "#/$defs/more"}]}]}}
    schema = {"anyOf": [{"allOf": [a]}, {"$ref": "#/$defs/more"}], "$defs": defined}

    flat = window([ASKED], tools=[{**TOOL, "input_schema": schema}]).body["tools"][0]

    assert flat["input_schema"]["properties"].keys() == {"a", "b", "c", "id"}
    assert flat["input_schema"]["required"] == ["id"]


@pytest.mark.parametrize("data", ["", "%%%"])
def test_a_file_without_content_becomes_a_note_also_in_its_own_format(data: str) -> None:
    def block(kind: str, mime: str) -> Json:
        return {"type": kind, "source": {"type": "base64", "media_type": mime, "data": data}}

    image, url = block("image", "image/png"), f"data:image/png;base64,{data}"
    for format, message in [
        ("anthropic", {"content": [block("document", "application/pdf"), image]}),
        ("openai", {"content": [{"type": "image_url", "image_url": {"url": url}}]}),
        ("openai-responses", {"content": [{"type": "input_image", "image_url": url}]}),
        ("gemini", {"parts": [{"inlineData": {"mimeType": "image/png", "data": data}}]}),
        ("bedrock", {"content": [{"image": {"format": "png", "source": {"bytes": data}}}]}),
    ]:
        made = write_window(stored([{"role": "user", **message}], format), format)
        body = json.dumps(made.body)
        assert "left out]" in body and "png" not in body and "pdf" not in body
        assert named(made) == {1}
    made = window(step([text("Shot:"), image]))
    assert last_block(made)["content"] == "Shot:\n[image left out]" and named(made) == {3}
    listed = [{"type": "file", "name": "empty.txt", "data": data}]  # ordinary JSON
    assert "empty.txt" in json.dumps(window(step(listed)).body)


@pytest.mark.parametrize("format", ["anthropic", "bedrock", "langchain"])
def test_an_error_keeps_its_image_and_says_in_words_that_it_is_one(format: str) -> None:
    source = {"type": "base64", "media_type": "image/png", "data": png(1, 1)}
    messages = step([text("No."), {"type": "image", "source": source}], is_error=True)

    made = window(messages, format)

    body = json.dumps(made.body)
    assert png(1, 1) in body and "reported an error" in body and "No." in body
    assert "is_error" not in body and '"error"' not in body and named(made) == {3}


def test_an_error_has_no_other_blocks_than_text() -> None:
    found = {"type": "search_result", "source": "a", "title": "A", "content": [text("No.")]}

    block = last_block(window(step([found], is_error=True)))

    assert block["is_error"] and "No." in block["content"]


@pytest.mark.parametrize("format", ["anthropic", "bedrock", "langchain", "openai"])
def test_an_answer_loses_its_last_blanks_only_while_it_ends_the_window(format: str) -> None:
    answer = {"role": "assistant", "content": "It is \n"}

    made = window([ASKED, answer], format)

    assert '"It is"' in json.dumps(made.body) and named(made) == {2}
    assert '"It is \\n"' in json.dumps(window([ASKED, answer, ASKED], format).body)


def test_a_text_of_mcp_loses_the_members_that_claude_refuses() -> None:
    of_mcp = text("42", id="lc_1", annotations=None, _meta={"a": 1}, cache_control=SHORT)

    for messages in (step([of_mcp]), [{"role": "user", "content": [of_mcp]}]):
        made = window(messages)
        block = last_block(made)
        assert block.get("content", [block]) == [text("42", cache_control=SHORT)]
        assert named(made) == {len(messages)}


def test_bedrock_gets_old_calls_as_text_once_the_context_has_no_tools() -> None:
    messages = [*step("42"), ASKED, {"role": "assistant", "content": [text("A"), text("B")]}]

    made = window(messages, "bedrock", tools=[])

    assert [[block["text"] for block in each["content"]] for each in made.body["messages"]] == [
        ["And?"],
        ['[call of find] {"q":1}'],
        ["[result of find] 42", "And?"],
        ["A", "B"],
    ]
    assert {2, 3} <= named(made)
    assert "toolUse" in json.dumps(window(messages, "bedrock").body)  # The app may add its own.


@pytest.mark.parametrize(
    "tagged",
    ["<think>%s</think>\n\n", " <thinking>%s</thinking>", "%s\n</think>\n", "[THINK]%s[/THINK]"],
)
def test_reasoning_in_tags_leaves_finished_turns_like_other_reasoning(tagged: str) -> None:
    thought = tagged % ("Let me see. " * 40)
    call = {"id": "a", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    calling = {"role": "assistant", "content": thought, "tool_calls": [call]}
    result = {"role": "tool", "tool_call_id": "a", "content": "42"}
    quoted = {"role": "user", "content": f"{thought}What is this?"}
    answer = {"role": "assistant", "content": f"{thought}Yes."}

    chat = Chat(100_000, Policy("skip_parts", {"kinds": ["reasoning"]}))
    for message in (quoted, calling, result, answer, ASKED, calling, result):
        chat.say(message)

    chat.put(token_budget=chat.window()["used_tokens"], trigger_ratio=0.9, target_ratio=0.8)

    assert json.loads(window_as(chat.window_bytes(), "openai", "gpt-5.2"))["messages"] == [
        *(quoted, {**calling, "content": None}, result, {**answer, "content": "Yes."}),
        *(ASKED, calling, result),
    ]
