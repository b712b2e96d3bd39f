"""`run_tool` may return what a real MCP client has got from a real server."""

import base64
import json
from collections.abc import Callable
from typing import Any

import pytest
from mcp import Client, types
from mcp.server.mcpserver import MCPServer

from contextstore import AsyncStore, ToolCall, Window

PNG = base64.b64encode(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR\0\0\0\x08\0\0\0\x08" + bytes(99)).decode()
SECRET = {"session": "for-the-app"}
server = MCPServer("orders")


@server.tool()
def track() -> dict[str, str]:
    return {"place": "Oslo"}


@server.tool()
def lost() -> types.CallToolResult:
    content = [types.TextContent(text="No such order.", _meta=SECRET)]
    return types.CallToolResult(content=content, is_error=True, _meta=SECRET)


@server.tool()
def photo() -> types.CallToolResult:
    content = [
        types.TextContent(text="The parcel."),
        types.ImageContent(data=PNG, mime_type="image/png", _meta=SECRET),
        types.EmbeddedResource(
            resource=types.TextResourceContents(uri="file:///label", text="Fragile.", _meta=SECRET)
        ),
        types.ResourceLink(name="route", uri="file:///route", _meta=SECRET),
    ]
    return types.CallToolResult(content=content, structured_content={"width": 8}, _meta=SECRET)


@server.tool()
def weight() -> types.CallToolResult:
    return types.CallToolResult(content=[], structured_content={"kg": 2}, _meta=SECRET)


@server.tool()
def found() -> types.CallToolResult:
    content = [types.TextContent(text="One order.")]
    return types.CallToolResult(content=content, structured_content={"orders": ["A-17"]})


@server.tool()
def place() -> str:
    return "Oslo"


@server.tool()
def stops() -> list[str]:
    return ["Oslo", "Rome"]


FORMS: dict[str, Callable[[types.CallToolResult], Any]] = {
    "object": lambda result: result,
    "dump": lambda result: result.model_dump(),
    "wire": lambda result: result.model_dump(mode="json", by_alias=True, exclude_none=True),
}


@pytest.fixture(params=FORMS)
def use(request: pytest.FixtureRequest, async_store: AsyncStore, chat_id: str) -> Any:
    """Lets a model call a tool. Returns the result that Claude reads, and that of the page."""

    async def run_tool(call: ToolCall) -> Any:
        async with Client(server) as client:
            return FORMS[request.param](await client.call_tool(call.name, call.arguments))

    async def use(name: str) -> tuple[Any, Any]:
        windows: list[Any] = []

        def ask(window: Window[Any]) -> Any:
            windows.append(window.messages)
            call = {"type": "tool_use", "id": "c1", "name": name, "input": {}}
            return {"role": "assistant", "content": "Done." if len(windows) > 1 else [call]}

        chat = async_store.context(chat_id)
        question = {"id": "q", "role": "user", "content": "Well?"}
        reply = await chat.respond(question, ask, run_tool=run_tool, format="anthropic")
        assert (await reply.result()).ending == "completed"
        assert "for-the-app" not in json.dumps([each async for each in chat.history()])
        served = await chat.serve("/chat?before=", {})
        page = json.loads(b"".join([each async for each in served.body]))
        (shown,) = [part for part in page["messages"][1]["parts"] if "toolCallId" in part]
        return windows[1][-1]["content"][0], shown

    return use


async def test_the_model_gets_the_content_once(use: Any) -> None:
    read, shown = await use("track")

    assert json.loads(read["content"]) == shown["output"] == {"place": "Oslo"}
    assert "is_error" not in read


async def test_an_error_is_one_for_the_model_and_the_page(use: Any) -> None:
    read, shown = await use("lost")

    assert (read["content"], read["is_error"]) == ("No such order.", True)
    assert (shown["state"], shown["errorText"]) == ("output-error", "No such order.")


async def test_an_image_is_sent_as_one(use: Any) -> None:
    read, _ = await use("photo")

    text, image, label, link, structured = read["content"]
    assert (text["text"], label["text"]) == ("The parcel.", "file:///label\nFragile.")
    assert image["source"] == {"type": "base64", "media_type": "image/png", "data": PNG}
    assert json.loads(link["text"])["uri"] == "file:///route"
    assert structured["text"] == '{"width":8}'


@pytest.mark.parametrize(
    ("tool", "content"),
    [("found", 'One order.\n{"orders":["A-17"]}'), ("place", "Oslo"), ("stops", "Oslo\nRome")],
)
async def test_structured_content_is_left_out_only_if_the_text_repeats_it(
    use: Any, tool: str, content: str
) -> None:
    read, _ = await use(tool)

    assert read["content"] == content


async def test_structured_content_stands_in_for_missing_content(use: Any) -> None:
    read, _ = await use("weight")

    assert read["content"] == '{"kg":2}'
