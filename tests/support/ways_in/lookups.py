"""Measures how often a real small model finds a value again that has left its window.

An agent with `WindowMiddleware(history_tools=True)` has read eight notes, and has then talked about
other things until they were evicted. Each question continues that same conversation. Nothing but
the tools' own descriptions tells the model to use them.

It runs in the environment of the frameworks. Its argument is the URL of a llama-server.
"""

import sys
from typing import Any

from langchain.agents import create_agent
from langchain.agents.middleware import ModelCallLimitMiddleware
from langchain.chat_models import init_chat_model
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage

from context_windows import FittedWindow
from context_windows.frameworks.langchain import WindowMiddleware

BUDGET = 2_400
"""For this model, the library reserves about 1,130 of these tokens for the two tools."""
CALLS_MAX = 4
FACTS = {
    "the name of the office cat": "Marzipan",
    "the city of the spring conference": "Trieste",
    "the colour of the new logo": "turquoise",
    "the surname of the landlord": "Okonkwo",
    "the dish for the team dinner": "moussaka",
    "the codename of the billing project": "Kestrel",
    "the brand of the broken printer": "Kyocera",
    "the street of the warehouse": "Alderney",
}


def conversation() -> list[Any]:
    messages: list[Any] = []
    for number, (subject, value) in enumerate(FACTS.items()):
        call = {"id": f"call{number}", "name": "next_note", "args": {}}
        note = f"As agreed at the meeting, {subject} is {value} from now on."
        messages += [HumanMessage("Read the next note."), AIMessage("", tool_calls=[call])]
        messages += [ToolMessage(note, tool_call_id=call["id"]), AIMessage("I have read it.")]
    for _ in range(30):
        weather = "It stays mild and dry, with some wind in the evening. " * 6
        messages += [HumanMessage("How is the weather?"), AIMessage(weather)]
    return messages


def main(url: str, name: str) -> None:
    windows: list[FittedWindow[Any]] = []
    model = init_chat_model(f"openai:{name}", base_url=f"{url}/v1", api_key="none", max_tokens=60)
    middleware = WindowMiddleware(budget=BUDGET, history_tools=True, on_window=windows.append)
    agent = create_agent(
        model,
        system_prompt="You are an office assistant.",
        middleware=[ModelCallLimitMiddleware(run_limit=CALLS_MAX), middleware],
    )
    print("| value | tools called | in a result | in the answer |\n| --- | --- | --- | --- |")
    right = 0
    for subject, value in FACTS.items():
        windows.clear()
        given = [*conversation(), HumanMessage(f"What is {subject}? It was in one of the notes.")]
        new = agent.invoke({"messages": given})["messages"][len(given) :]
        assert value not in str(windows[0].messages), f"{value} is still in the window."
        results = [each for each in new if each.type == "tool"]
        is_found = any(value in each.text for each in results)
        is_right = value.lower() in new[-1].text.lower()
        right += is_right
        names = ", ".join(each.name for each in results) or "none"
        print(f"| {value} | {names} | {is_found} | {is_right} |", flush=True)
    print(f"\n{name} answered {right} of {len(FACTS)} at a budget of {BUDGET:,} tokens.")


if __name__ == "__main__":
    main(*sys.argv[1:])
