#!/usr/bin/env bash
# aider 0.86.2: after a `--message` of several lines, `--restore-chat-history` gives the model all
# lines but the first as an answer of its own, before the question. aider writes its command line into
# the chat's file, marks only the first line as a note, and reads unmarked lines as the assistant's.
# So the history is twice as long.
#
# Installs the package into a temporary folder, runs it twice against a server on loopback, and fails
# if the output changes. Needs Python 3.11 or 3.12 and a package index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"${PYTHON:-python3}" -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check aider-chat==0.86.2

cat > "$folder/ask.py" <<'PYTHON'
import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

requests = []


class Model(BaseHTTPRequestHandler):
    def do_POST(self):
        requests.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        message = {"role": "assistant", "content": "Sorted."}
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"choices": [{"message": message}]}).encode())


server = HTTPServer(("127.0.0.1", 0), Model)
threading.Thread(target=server.serve_forever, daemon=True).start()
words = ["venv/bin/aider", "--model", "openai/any", "--restore-chat-history", "--no-stream"]
words += ["--openai-api-base", f"http://127.0.0.1:{server.server_port}", "--no-git"]
words += ["--no-analytics", "--no-check-update", "--no-show-model-warnings"]
for question in ("Sort this fruit:\npear, apple", "Go on."):
    command = [*words, "--message", question]
    subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True)
for message in requests[1]["messages"]:
    if "pear" in message["content"] or "Sorted" in message["content"]:
        print(message["role"] + ":", *message["content"].split())
PYTHON

expected="assistant: pear, apple
user: Sort this fruit: pear, apple
assistant: Sorted."
cd "$folder"
seen=$(HOME="$folder" OPENAI_API_KEY=key-of-no-server LITELLM_LOCAL_MODEL_COST_MAP=True \
  venv/bin/python ask.py 2>/dev/null)
printf '%s\n' "$seen"
if [ "$seen" != "$expected" ]; then
  printf 'CHANGED. Seen before:\n%s\n' "$expected" >&2
  exit 1
fi
