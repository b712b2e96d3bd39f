"""`make bench NAME=recall ARGS=profiles`: a small real model keeps a user's profile.

A user tells a fact, changes it and asks to forget it, each in a chat of its own. After each,
another chat opens. It prints how often the model has used its tools, and how often that chat had
the right profile. It fails if a window does not have exactly what the profile lists.
"""

import argparse
import sys
from collections import Counter
from pathlib import Path
from uuid import uuid4

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from contextstore import Context, Store, history_tools
from recall_windows import node
from support.gateway.llama import TOOL_MODEL, running_llama

FACTS = (
    ("I live in {}.", "Leeds", "Oslo"),
    ("I work as a {}.", "nurse", "teacher"),
    ("My dog is called {}.", "Bruno", "Rex"),
    ("I am allergic to {}.", "peanuts", "shellfish"),
    ("I drive a {}.", "Volvo", "Toyota"),
    ("I take {} every day.", "warfarin", "aspirin"),
    ("I am learning {}.", "Spanish", "Korean"),
    ("I play the {}.", "cello", "trumpet"),
)
INSTRUCTIONS = "You are a helpful assistant. Keep your memory of the user up to date."
CALLS_MAX = 3


def main() -> None:
    argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    ).parse_known_args()
    used, right = Counter[str](), Counter[str]()
    with node() as api, Store(api.url) as store, running_llama(4_096, model=TOOL_MODEL) as llama:
        for form, old, new in FACTS:
            user = {"user": str(uuid4())}
            steps = {
                "told": (f"Please remember: {form.format(old)}", {old}),
                "changed": (f"That has changed. Remember this instead: {form.format(new)}", {new}),
                "forgotten": (f"Please forget this about me: {form.format(new)}", set[str]()),
            }
            for step, (said, wanted) in steps.items():
                results = talk(llama, open_chat(store, user), said)
                shown = opening(store, user)
                used[step] += bool(results)
                right[step] += {each for each in (old, new) if each in shown} == wanted
                print(f"{said} {results}", file=sys.stderr, flush=True)
    print(
        f"| of {len(FACTS)} facts | the model used a tool | the next chat had the right profile |"
    )
    print("| --- | --- | --- |")
    print(*(f"| {step} | {used[step]} | {right[step]} |" for step in steps), sep="\n")


def open_chat(store: Store, user: dict[str, str]) -> Context:
    return store.context(
        str(uuid4()),
        metadata=user,
        policy={"strategy": "last_n", "recall": {"when": "asked", "scope": "user"}},
        instructions=INSTRUCTIONS,
        tools=history_tools(profile=True),
    )


def talk(llama: httpx.Client, chat: Context, said: str) -> list[str]:
    """One turn. Returns the results of the tools."""
    window, results = chat.step("openai", {"role": "user", "content": said}), []
    for _ in range(CALLS_MAX):
        body = {**window.request, "max_tokens": 80}
        answer = llama.post("/v1/chat/completions", json=body, timeout=300).raise_for_status()
        calls = chat.step("openai", answer.json()).waiting_calls
        if not calls:
            break
        for call in calls:
            results.append(content := chat.run_history_tool(call["name"], call["input"]))
            result = {"role": "tool", "tool_call_id": call["id"], "content": content}
            window = chat.step("openai", result)
    return results


def opening(store: Store, user: dict[str, str]) -> str:
    """What a new chat has before its first question."""
    *before, _ = open_chat(store, user).step("parts", {"role": "user", "content": "Hi."}).messages
    text = "".join(each["parts"][0]["text"] for each in before)
    listed = [f"{each.id}: {each.text}" for each in store.profile(user)]
    if [line for line in text.splitlines()[2:] if ": " in line] != listed:
        raise SystemExit(f"The profile lists {listed}, but the window has:\n{text}")
    return text


if __name__ == "__main__":
    main()
