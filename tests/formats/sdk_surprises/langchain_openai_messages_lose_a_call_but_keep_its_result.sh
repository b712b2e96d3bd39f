#!/usr/bin/env bash
# langchain-core 1.9.5: `convert_to_openai_messages` leaves out a call whose arguments are no JSON
# (`invalid_tool_calls`), but keeps the tool message that tells the model so. OpenAI refuses a tool
# message without a call before it. The documentation says that the messages are converted into
# OpenAI's format, and neither an error nor a warning says that something is left out.
#
# Installs the package into a temporary folder, runs it, and fails if the output changes.
# Needs Python 3.10 or later and a package index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"${PYTHON:-python3}" -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check langchain-core==1.9.5

cat > "$folder/convert.py" <<'PYTHON'
from importlib.metadata import version

from langchain_core.messages import (
    AIMessage,
    HumanMessage,
    ToolMessage,
    convert_to_openai_messages,
)

broken = {"type": "invalid_tool_call", "id": "call_1", "name": "weather", "error": "no JSON"}
messages = [
    HumanMessage("Is it warm in Lisbon?"),
    AIMessage("", invalid_tool_calls=[{**broken, "args": '{"city": "Lis'}]),
    ToolMessage("The arguments are no JSON.", tool_call_id="call_1"),
]
print("langchain-core", version("langchain-core"))
for message in convert_to_openai_messages(messages):
    print(message)
PYTHON

expected="langchain-core 1.9.5
{'role': 'user', 'content': 'Is it warm in Lisbon?'}
{'role': 'assistant', 'content': ''}
{'role': 'tool', 'tool_call_id': 'call_1', 'content': 'The arguments are no JSON.'}"
seen=$("$folder/venv/bin/python" "$folder/convert.py")
printf '%s\n' "$seen"
if [ "$seen" != "$expected" ]; then
  printf 'CHANGED. Seen before:\n%s\n' "$expected" >&2
  exit 1
fi
