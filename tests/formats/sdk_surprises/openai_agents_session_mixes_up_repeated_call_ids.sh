#!/usr/bin/env bash
# openai-agents 0.27.0: a session gives the model a wrong conversation if the model's call ids begin
# again in each turn, as those of llama.cpp and Kimi do. The first question then has the arguments
# of the second call, the first result is gone, and the second one stands without its call. The
# session itself keeps all items right. Nothing is raised or logged.
#
# Installs the package into a temporary folder, runs it with its own scripted model, and fails if
# the output changes. Needs Python 3.10 or later and a package index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"${PYTHON:-python3}" -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check openai-agents==0.27.0

cat > "$folder/agent.py" <<'PYTHON'
import asyncio
from importlib.metadata import version

from agents import Agent, Runner, SQLiteSession, function_tool, set_tracing_disabled
from agents.testing import ScriptedModel, assistant_message, function_call


@function_tool
def weather(city: str) -> str:
    return {"Lisbon": "21 degrees", "Porto": "17 degrees"}[city]


def asks(city, item):
    return [function_call("weather", {"city": city}, call_id="call_0", item_id=f"fc_{item}")]


def says(text, item):
    return [assistant_message(text, item_id=f"msg_{item}")]


def show(items):
    for item in items:
        said = item.get("arguments") or item.get("output") or item["content"]
        print(" ", said if isinstance(said, str) else said[0]["text"])


async def main():
    set_tracing_disabled(True)
    model = ScriptedModel(
        [asks("Lisbon", 1), says("It is warm.", 1), asks("Porto", 2), says("It is mild.", 2)]
    )
    agent = Agent(name="weather", model=model, tools=[weather])
    session = SQLiteSession("chat")
    for question in ("Is Lisbon warm?", "And Porto?"):
        await Runner.run(agent, question, session=session)
    print("openai-agents", version("openai-agents"))
    print("what the session has:")
    show(await session.get_items())
    print("what the model got before its last answer:")
    show(model.calls[-1].input)


asyncio.run(main())
PYTHON

expected='openai-agents 0.27.0
what the session has:
  Is Lisbon warm?
  {"city":"Lisbon"}
  21 degrees
  It is warm.
  And Porto?
  {"city":"Porto"}
  17 degrees
  It is mild.
what the model got before its last answer:
  Is Lisbon warm?
  {"city":"Porto"}
  It is warm.
  And Porto?
  17 degrees'
seen=$("$folder/venv/bin/python" "$folder/agent.py")
printf '%s\n' "$seen"
if [ "$seen" != "$expected" ]; then
  printf 'CHANGED. Seen before:\n%s\n' "$expected" >&2
  exit 1
fi
