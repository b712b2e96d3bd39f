#!/usr/bin/env bash
# anthropic 2.25.0: when another model takes an answer over, the answer has a `fallback` block with
# the field `from`. A history that is saved with `model_dump()` has `from_` instead, and the SDK sends
# that name back to the API unchanged. A history that is saved with `to_dict()` goes back rightly.
#
# Installs the package into a temporary folder, runs it with a scripted server, and fails if the
# output changes. Needs Python 3.11 or later and a package index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"${PYTHON:-python3}" -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check anthropic==2.25.0 httpx2==2.18.4

cat > "$folder/chat.py" <<'PYTHON'
import json

import anthropic
import httpx2

block = {"type": "fallback", "from": {"model": "large"}, "to": {"model": "small"}}
block["trigger"] = {"type": "refusal", "category": None}
requests = []


def serve(request):
    requests.append(json.loads(request.content))
    message = {"id": "m", "type": "message", "role": "assistant", "model": "small"}
    message |= {"content": [block, {"type": "text", "text": "Hello."}], "stop_reason": "end_turn"}
    return httpx2.Response(200, json={**message, "usage": {"input_tokens": 1, "output_tokens": 1}})


http = httpx2.Client(transport=httpx2.MockTransport(serve))
create = anthropic.Anthropic(api_key="none", http_client=http).beta.messages.create
question = {"role": "user", "content": "Hi."}
answer = create(model="large", max_tokens=9, messages=[question])
print("anthropic", anthropic.__version__)
for save in answer.model_dump, answer.to_dict:
    saved = {"role": "assistant", "content": save()["content"]}
    create(model="large", max_tokens=9, messages=[question, saved, question])
    print(save.__name__, *sorted(requests[-1]["messages"][1]["content"][0]))
PYTHON

expected="anthropic 2.25.0
model_dump from_ to trigger type
to_dict from to trigger type"
seen=$("$folder/venv/bin/python" "$folder/chat.py")
printf '%s\n' "$seen"
if [ "$seen" != "$expected" ]; then
  printf 'CHANGED. Seen before:\n%s\n' "$expected" >&2
  exit 1
fi
