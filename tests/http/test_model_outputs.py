"""A tool part whose `modelOutput` is for the model, and whose `output` is for the page."""

from pathlib import Path

from support.nodes.in_process import node_api

CONTEXT = "/v1/contexts/c1"
PART = {
    "type": "tool-find",
    "toolCallId": "c",
    "state": "output-available",
    "input": {},
    "output": {"password": "marzipan"},
    "modelOutput": {"type": "text", "value": "One lighthouse."},
}
QUESTION = {"role": "user", "content": "Find it."}
BODY = {"messages": [QUESTION, {"role": "assistant", "parts": [PART]}]}


async def test_only_the_history_has_the_raw_output(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await api.call("POST", f"{CONTEXT}/messages?create=true", BODY)
        history = (await api.get(f"{CONTEXT}/messages?format=ai-sdk")).json
        window = (await api.get(f"{CONTEXT}/context?format=anthropic")).json
        found = (await api.get(f"{CONTEXT}/search?q=lighthouse")).json
        withheld = (await api.get(f"{CONTEXT}/search?q=marzipan")).json

    assert history["messages"][1]["parts"] == [PART]
    assert "lighthouse" in str(window) and "marzipan" not in str(window)
    assert len(found["results"]) == 1 and withheld["results"] == []
