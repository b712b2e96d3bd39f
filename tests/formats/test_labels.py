"""The providers accept requests with speakers' labels, whatever the messages hold."""

from typing import Any

import msgspec
import pytest

from context_windows import fit
from formats.validators import FORMATS, Submission, validate_all
from support.api.compared_windows import MODELS
from support.media import png


@pytest.mark.usefixtures("installed_validators")
def test_w7_w22_a_request_with_labels_is_accepted() -> None:
    image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{png(8, 8)}"}}
    call = {"type": "tool_use", "id": "a", "name": "f", "input": {}}
    result = {"type": "tool_result", "tool_use_id": "a", "content": "<said_by user (Ann)>"}
    reply = [result, {"type": "text", "text": "Go on."}]
    chat: list[Any] = [
        {"role": "user", "name": "Ann Lee", "content": "I am allergic to nuts."},
        {"role": "user", "name": "Bob", "content": [image]},
        {"role": "assistant", "content": [call]},
        {"role": "user", "content": reply, "metadata": {"sent_by": {"user": "7"}}},
    ]
    tools: Any = [{"name": "f", "input_schema": {"type": "object"}}]
    submissions = []
    format: Any
    for format in FORMATS:
        request = fit(chat, model=MODELS[format], format=format, tools=tools, budget=9_000).request
        assert str(request).count("<said_by user") == 3
        submissions.append(Submission(format, msgspec.to_builtins(dict(request)), MODELS[format]))

    assert validate_all(submissions) == [[]] * len(FORMATS)
