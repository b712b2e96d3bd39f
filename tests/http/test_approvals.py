"""Tool calls of the AI SDK that a person has to allow."""

from pathlib import Path
from typing import Any

import pytest

from support.nodes.in_process import node_api

WINDOW = "/v1/contexts/c1/context"
QUESTION = {"role": "user", "content": "Pay for it."}
GOES_ON = {"role": "user", "content": "Why not?"}
CALL = {"type": "tool-call", "toolCallId": "p", "toolName": "pay", "input": {"amount": 5}}
REQUEST = {"type": "tool-approval-request", "approvalId": "a", "toolCallId": "p"}
ASKED = {"role": "assistant", "content": [CALL, REQUEST]}
UI_PART = {"type": "tool-pay", "toolCallId": "p", "state": "approval-responded", "input": {}}


def response(**answer: Any) -> dict[str, Any]:
    part = {"type": "tool-approval-response", "approvalId": "a", **answer}
    return {"role": "tool", "content": [part]}


async def test_w7_a_call_waits_with_its_approval_and_gets_its_result(tmp_path: Path) -> None:
    output = {"type": "text", "value": "Paid."}
    result = {"type": "tool-result", "toolCallId": "p", "toolName": "pay", "output": output}
    async with node_api(tmp_path) as api:
        body = {"messages": [QUESTION, ASKED, response(approved=True)]}
        await api.call("POST", "/v1/contexts/c1/messages?create=true", body)
        allowed = (await api.get(f"{WINDOW}?format=ai-sdk-model")).json
        renamed = (await api.get(f"{WINDOW}?format=ai-sdk-model&model=mistral-large")).json

        body = {"messages": [{"role": "tool", "content": [result]}, GOES_ON]}
        await api.call("POST", "/v1/contexts/c1/messages", body)
        paid = (await api.get(f"{WINDOW}?format=openai")).json

    assert allowed["messages"][1:] == [ASKED, response(approved=True)]
    assert (allowed["waits_for"], allowed["omitted"]) == (["p"], [])
    call, request = renamed["messages"][1]["content"]
    assert call["toolCallId"] == request["toolCallId"] != "p"
    assert [each["content"] for each in paid["messages"][2:]] == ["Paid.", "Why not?"]


@pytest.mark.parametrize(
    "refused",
    [
        [ASKED, response(approved=False, reason="Too expensive.")],
        [
            {
                "id": "m",
                "role": "assistant",
                "parts": [
                    {**UI_PART, "approval": {"approved": False, "reason": "Too expensive."}},
                ],
            }
        ],
    ],
    ids=["model messages", "UI messages"],
)
async def test_w7_the_model_reads_why_a_person_refused_its_call(
    refused: list[dict[str, Any]], tmp_path: Path
) -> None:
    async with node_api(tmp_path) as api:
        body = {"messages": [QUESTION, *refused, GOES_ON]}
        await api.call("POST", "/v1/contexts/c1/messages?create=true", body)
        window = (await api.get(f"{WINDOW}?format=openai")).json

    assert [each["content"] for each in window["messages"][2:]] == ["Too expensive.", "Why not?"]
    assert window["omitted"] == []
