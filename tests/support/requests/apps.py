"""The manual's chat with retrieval, on the providers' real SDKs, in both languages.

An app takes a question as `{"chat": …, "id": …, "text": …}`, and returns the fields of its
`Answer`. A question may also have:

- `instructions`, `budget` and `model`: the settings of this call.
- `image`: a link. With Anthropic's SDK, `file_id` names an upload.
- `passages`: what the app's search finds. With `in_ask`, the app adds their texts itself.
- `replaces` or `regenerate`.
- `name`: its sender's.
- `meanwhile`: another question, which is sent while the first call of the tool runs. With
  `stops`, the user then presses stop.
- `guard`: `question` or `answer`, which the app's own guard then objects to.
- `moderated`: with the option `guard`, which refuses "Forbidden" and crashes at "Crash". The result
  has what it got as `checked`. Unless it is `searching` too, such a question has no passages.
- `objects`: `tool` or in TypeScript `onAnswer`, which then raises `Withdrawn`.
- `documents`: a count and a size, for passages that would not fit into a line of this protocol.
- In TypeScript, `responses` for that API of OpenAI, and `stream` to return a stream of UI messages.
  Its errors are worded by the `writer`, or are their own `message`.

The result also has `paid`, the number of its tool's calls, and `query`, which its search got. Its
`meanwhile` is the result for that question, if it was sent.
"""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from formats.provider import Provider
from support.clients.typescript_client import build_client
from support.machine.environments import PYTHON_SDKS, ROOT, clean_environment
from support.machine.missing import skip_outside_ci

Json = dict[str, Any]
App = Callable[[Json], Json]

MODELS = {"openai": "gpt-4.1", "anthropic": "claude-opus-5-5", "typescript": "gpt-4.1"}
FORMATS = {"openai": "openai", "anthropic": "anthropic", "typescript": "openai"}
"""By app, the format in which its provider gets requests."""


@contextmanager
def running_app(name: str, store_url: str, provider: Provider) -> Iterator[App]:
    here = Path(__file__).parent
    command = [PYTHON_SDKS.folder / "bin/python", here / "app.py", name, store_url]
    if name == "typescript":
        if missing := build_client():
            skip_outside_ci(missing)
        command = ["node", here / "app.mjs", store_url]
    path = ":".join(str(ROOT / folder) for folder in PYTHON_SDKS.sources)
    environment = clean_environment(PYTHONPATH=path, **provider.environment)
    pipes: Json = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=environment, **pipes) as process:

        def ask(question: Json) -> Json:
            assert process.stdin is not None
            assert process.stdout is not None
            print(json.dumps({"model": MODELS[name], **question}), file=process.stdin, flush=True)
            return dict(json.loads(process.stdout.readline()))

        try:
            yield ask
        finally:
            process.kill()
