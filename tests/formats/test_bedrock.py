"""Messages and windows of Bedrock's Converse API."""

import json
from typing import Any

import pytest

from context_node.state.messages.histories import write_history
from context_windows.formats import FORMATS, FormatError, read, write_window
from formats.conversations.dialects.common import PDF, PIXEL
from formats.validators import problems
from support.formats.stored_messages import stored

Message = dict[str, Any]

CLAUDE, NOVA = "us.anthropic.claude-sonnet-4-6", "us.amazon.nova-2-lite-v1:0"
LLAMA = "us.meta.llama4-maverick-17b-instruct-v1:0"
POINT = {"cachePoint": {"type": "default"}}
IMAGE = {"image": {"format": "png", "source": {"bytes": PIXEL}}}
CALL = {"toolUse": {"toolUseId": "tooluse_a", "name": "look", "input": {"at": 1.0}}}


def user(*blocks: Message) -> Message:
    return {"role": "user", "content": list(blocks)}


def assistant(*blocks: Message) -> Message:
    return {"role": "assistant", "content": list(blocks)}


def document(name: str, **members: Any) -> Message:
    return {"document": {"format": "pdf", "name": name, "source": {"bytes": PDF}, **members}}


def result(*blocks: Message, **members: Any) -> Message:
    return {"toolResult": {"toolUseId": "tooluse_a", "content": list(blocks), **members}}


ASKED = user({"text": "Is it warm?"})
FOUND = {"searchResult": {"source": "a", "title": "Sun", "content": [{"text": "It is warm."}]}}
IN_S3 = {"s3Location": {"uri": "s3://bucket/a.mp4", "bucketOwner": "111122223333"}}
GUARDED = {"guardContent": {"text": {"text": "Oslo", "qualifiers": ["query"]}}}
CITED = {"title": "Plan", "location": {"documentPage": {"documentIndex": 0, "start": 1, "end": 2}}}
RUN = {"toolUseId": "tooluse_run", "name": "nova_code_interpreter", "type": "server_tool_use"}
RAN = {"toolUseId": "tooluse_run", "content": [{"json": {"stdOut": "4"}}], "type": "code_result"}

CONVERSATIONS = {
    "files": [
        user(
            {"text": "Read."}, IMAGE, document("Plan", context="Ours", citations={"enabled": True})
        ),
        assistant(
            {"citationsContent": {"content": [{"text": "A"}, {"text": "B"}], "citations": [CITED]}}
        ),
        user({"text": "See."}, {"video": {"format": "mp4", "source": IN_S3}}, POINT),
    ],
    "texts": [
        user(
            {"text": "Read."},
            {"document": {"name": "A", "format": "txt", "source": {"text": "Hi"}}},
        ),
        assistant({"text": "Yes."}),
        user(
            {"text": "And"}, document("B", format="csv", source={"bytes": "YSxi"}), GUARDED, FOUND
        ),
    ],
    "results": [
        ASKED,
        assistant(CALL, {"text": "I look."}),
        user(result({"json": [1]}, {"text": "a"}, IMAGE, FOUND, status="success"), {"text": "Go."}),
    ],
    "an error": [ASKED, assistant(CALL), user(result({"json": {"busy": True}}, status="error"))],
    "a tool of Bedrock": [
        ASKED,
        assistant({"toolUse": {**RUN, "input": {}}}, {"toolResult": RAN}, {"text": "4"}),
        ASKED,
    ],
    "plain reasoning": [
        ASKED,
        assistant({"reasoningContent": {"reasoningText": {"text": "Hm."}}}, {"text": "Yes."}),
        ASKED,
    ],
    "an unknown block": [user({"text": "Hi"}, {"hologram": {"depth": 3}})],
}
SYSTEM = [{"text": "Be brief."}, GUARDED, POINT]


@pytest.mark.parametrize("name", CONVERSATIONS)
def test_what_came_from_bedrock_goes_back_unchanged(name: str) -> None:
    said = [{"role": "system", "content": SYSTEM}, *CONVERSATIONS[name]]
    messages = stored(said)

    made = write_window(messages, "bedrock", NOVA)

    assert (made.body, made.omitted) == ({"system": SYSTEM, "messages": said[1:]}, [])
    assert write_history(messages, "bedrock") == said
    assert all(each["source"] == {"format": "bedrock"} for each in messages)


@pytest.mark.usefixtures("installed_validators")
@pytest.mark.parametrize("format", [each for each in FORMATS if each != "parts"])
def test_every_sdk_takes_what_came_from_bedrock(format: str) -> None:
    for name, said in CONVERSATIONS.items():
        if (format, name) != ("bedrock", "an unknown block"):
            body = write_window(stored(said), format).body
            assert problems(format, body) == [], name


@pytest.mark.usefixtures("installed_validators")
@pytest.mark.parametrize(
    ("block", "says"),
    [
        ({"type": "text", "text": "Hi"}, "Invalid number of parameters"),
        ({"image": {"format": "bmp", "source": {"bytes": PIXEL}}}, "is no ImageFormat"),
        (document("plan.pdf"), "cannot have the name"),
        ({"text": " "}, "blank"),
    ],
)
def test_the_validators_refuse_what_bedrock_does(block: Message, says: str) -> None:
    assert says in str(problems("bedrock", {"messages": [user({"text": "Hi"}, block)]}))


def test_documents_get_a_text_and_plain_names_of_their_own() -> None:
    file = {"filename": "my  plan.pdf", "file_data": f"data:application/pdf;base64,{PDF}"}

    body = write_window(stored([user(*[{"type": "file", "file": file}] * 2)]), "bedrock").body

    named = [document("my plan pdf"), document("my plan pdf (2)")]
    assert body["messages"] == [user({"text": "[document]"}, *named)]


def test_signed_reasoning_goes_between_claude_and_claude_on_bedrock() -> None:
    thought = {"reasoningContent": {"reasoningText": {"text": "Hm.", "signature": "c2ln"}}}
    messages = stored([ASKED, assistant(thought, {"text": "Yes."}), ASKED])

    def has_it(format: str, model: str) -> bool:
        return "c2ln" in json.dumps(write_window(messages, format, model).body)

    assert has_it("bedrock", CLAUDE) and has_it("anthropic", "claude-sonnet-4-6")
    assert has_it("bedrock", "arn:aws:bedrock:us-east-1:1:application-inference-profile/a1b2")
    assert not has_it("bedrock", LLAMA) and not has_it("bedrock", NOVA)


def test_the_newest_cache_points_stay_for_models_that_have_a_cache() -> None:
    turn = [user({"text": "Hi"}, POINT), assistant({"text": "Yes."})]
    messages = stored([{"role": "system", "content": SYSTEM}, *turn * 5])

    made = write_window(messages, "bedrock", CLAUDE)

    assert made.body["system"] == SYSTEM
    assert [POINT in each["content"] for each in made.body["messages"][::2]] == [0, 0, 1, 1, 1]
    assert [each["seq"] for each in made.omitted] == [2, 4]
    assert "cachePoint" not in json.dumps(write_window(messages, "bedrock", LLAMA).body)


def test_llama_gets_results_in_a_message_of_their_own() -> None:
    messages = stored([ASKED, assistant(CALL), user(result({"text": "21"})), ASKED])

    assert len(write_window(messages, "bedrock", CLAUDE).body["messages"]) == 3
    assert len(write_window(messages, "bedrock", LLAMA).body["messages"]) == 5


@pytest.mark.parametrize(
    ("model", "call_id", "stays"),
    [
        ("us.mistral.pixtral-large-2502-v1:0", "tooluse_Zm9vYmFy", True),
        ("moonshot.kimi-k2-thinking", "functions.look:0", True),
        (CLAUDE, "functions.look:0", False),
    ],
)
def test_a_call_keeps_an_id_that_the_model_takes_once(
    model: str, call_id: str, stays: bool
) -> None:
    step = json.dumps([assistant(CALL), user(result({"text": "21"}))])
    messages = stored([ASKED, *json.loads(step.replace("tooluse_a", call_id)) * 2])

    answers = write_window(messages, "bedrock", model).body["messages"][1::2]

    ids = [each["content"][0]["toolUse"]["toolUseId"] for each in answers]
    assert [each == call_id for each in ids] == [stays, False]


def test_a_block_of_another_format_is_refused_with_an_example() -> None:
    with pytest.raises(
        FormatError, match=r'content\[0\] must be a block of Bedrock, such as {"text"'
    ):
        read(user({"type": "text", "text": "Hi"}), "bedrock")


@pytest.mark.parametrize(
    ("kind", "format"), [("document", "pdf"), ("video", "mp4"), ("image", "png")]
)
def test_nova_loads_only_the_images_of_a_result_from_s3(kind: str, format: str) -> None:
    file = {kind: {"format": format, "source": IN_S3} | ({"name": "A"} if format == "pdf" else {})}
    call = {"toolUse": {"toolUseId": "tooluse_a", "name": "f", "input": {}}}
    said = [user({"text": "See."}, file), {"role": "assistant", "content": [call]}]
    made = write_window(stored([*said, user(result(file))]), "bedrock", "amazon.nova-2-lite-v1:0")

    assert made.body["messages"][0] == said[0]
    assert ("s3://" in str(made.body["messages"][2])) == (kind == "image") == (not made.omitted)
