"""Measures how often a real small model finds a value again that has left its window.

An agent with `WindowMiddleware(history_tools=True)` has read eight notes, and has then talked about
other things until they were evicted. Each question continues that same conversation. It is asked
twice: with only the library's hints, and with a request to search, which shows whether the model
can use these tools at all.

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

BUDGET = 1_700
"""For this model, the library reserves about 1,100 of these tokens for the two tools."""
CALLS_MAX = 4
SUMS = 22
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
QUESTIONS = {
    "only the hints": "What is {}? It was in one of the notes.",
    "told to search": "Search the history for {}, and tell me what it is.",
}


def conversation() -> list[Any]:
    messages: list[Any] = []
    for number, (subject, value) in enumerate(FACTS.items()):
        call = {"id": f"call{number}", "name": "next_note", "args": {}}
        note = f"As agreed at the meeting, {subject} is {value} from now on."
        messages += [HumanMessage("Read the next note."), AIMessage("", tool_calls=[call])]
        messages += [ToolMessage(note, tool_call_id=call["id"]), AIMessage("I have read it.")]
    # After many equal answers, a small model would only repeat them.
    for number in range(SUMS):
        task = f"{number} plus 7"
        messages += [HumanMessage(f"What is {task}?"), AIMessage(f"{task} is {number + 7}.")]
    return messages


def main(url: str, name: str) -> None:
    windows: list[FittedWindow[Any]] = []
    model = init_chat_model(f"openai:{name}", base_url=f"{url}/v1", api_key="none", max_tokens=50)
    middleware = WindowMiddleware(budget=BUDGET, history_tools=True, on_window=windows.append)
    agent = create_agent(
        model,
        system_prompt="You are an office assistant.",
        middleware=[ModelCallLimitMiddleware(run_limit=CALLS_MAX), middleware],
    )
    print(f"{name} at a budget of {BUDGET:,} tokens, with {len(FACTS)} values\n")
    print("| question | called a tool | value in a result | value in the answer |")
    print("| --- | --- | --- | --- |")
    for kind, question in QUESTIONS.items():
        called = found = right = 0
        for subject, value in FACTS.items():
            windows.clear()
            given = [*conversation(), HumanMessage(question.format(subject))]
            new = agent.invoke({"messages": given})["messages"][len(given) :]
            first = str(windows[0].messages)
            assert value not in first, f"{value} is still in the window."
            assert "search_history" in first, "The window has no hint."
            results = [each.text for each in new if each.type == "tool"]
            called += bool(results)
            found += any(value in each for each in results)
            right += value.lower() in new[-1].text.lower()
        print(f"| {kind} | {called} | {found} | {right} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
