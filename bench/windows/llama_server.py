"""Holds one conversation with a small model in a real llama-server, through a real node.

It runs with the model's own chat template, and again with Gemma 3's, which raises unless a user and
the model take turns. This model reads Gemma's markup as many tokens and answers badly to it. The
conversation has a pinned question, parallel calls, later system text and summaries. Each window is
sent as it came, and in the shape for the template. Exits with 1 if the second is refused.

The first run installs llama.cpp (1 GB) and converts SmolLM2-135M-Instruct into build/.
"""

import sys
import tempfile
from pathlib import Path

import httpx

sys.path.append(str(Path(__file__).resolve().parents[2] / "tools"))
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

import chat_templates
from chat_templates import Json
from support.gateway.llama import WEIGHTS, running_llama, served

QUESTIONS = (
    "What is the capital of France?",
    "Which river flows through it?",
    "Name a museum there.",
    "What is the weather in Paris and in Rome?",
    "What is the capital of Italy?",
    "Name a dish from there.",
    "Which language do they speak?",
    "Name a mountain in Europe.",
    "Which sea lies south of France?",
    "Say goodbye.",
)
LOOKUPS: list[Json] = [
    {
        "role": "assistant",
        "content": "I will look.",
        "tool_calls": [
            {"id": city, "type": "function", "function": {"name": "weather", "arguments": given}}
            for city, given in (("a", '{"city": "Paris"}'), ("b", '{"city": "Rome"}'))
        ],
    },
    {"role": "tool", "tool_call_id": "b", "content": "Rome: sunny"},
    {"role": "tool", "tool_call_id": "a", "content": "Paris: rain"},
    {"role": "system", "content": "Answer from these results."},
]


def main() -> None:
    chat_templates.download()
    strict: list[str | Path] = ["--chat-template-file", chat_templates.FOLDER / "trl/gemma3.jinja"]
    refused = 0
    with tempfile.TemporaryDirectory() as folder:
        store = [sys.executable, "-m", "context_node", "serve", "--data-dir", folder]
        with served([*store, "--drain-s", "0"], "/health/ready") as node:
            for family, options in ((WEIGHTS.name, []), ("gemma-3-27b-it", strict)):
                with running_llama(512, *options) as model:
                    refused += converse(node, model, family)
    sys.exit(1 if refused else 0)


def converse(node: httpx.Client, model: httpx.Client, family: str) -> int:
    """Print each turn. Returns how many windows for the family the server refused."""
    path = f"/v1/contexts/{family}"

    def append(*messages: Json) -> None:
        node.post(f"{path}/messages", json={"messages": messages}).raise_for_status()

    def window(**query: str) -> Json:
        found: Json = node.get(f"{path}/context", params={"format": "openai", **query}).json()
        return found

    settings = {"model": "chat", "model_family": family, "token_budget": 250}
    node.put(path, json={**settings, "policy": {"strategy": "manual"}}).raise_for_status()
    append({"role": "system", "content": "Answer in one short sentence."})
    append({"role": "user", "content": "I plan a trip through Europe.", "pinned": True})
    print(f"{family}: status as it came and as shaped, used_tokens, prompt_tokens, answer")
    summaries = refused = 0
    for question in QUESTIONS:
        append({"role": "user", "content": question}, *(LOOKUPS if "weather" in question else ()))
        as_it_came = {"messages": window(model="gpt-4o")["messages"]}
        control = model.post("/apply-template", json=as_it_came)
        shaped = window()
        request = {"messages": shaped["messages"], "max_tokens": 20, "temperature": 0}
        response = model.post("/v1/chat/completions", json={**request, "stop": ["<"]})
        statuses = f"{control.status_code} {response.status_code} {shaped['used_tokens']:4}"
        if response.is_error:
            refused += 1
            print(statuses, response.text)
            continue
        answer = response.json()["choices"][0]["message"]
        print(statuses, f"{response.json()['usage']['prompt_tokens']:4}", repr(answer["content"]))
        append(answer)
        if window()["needs_compaction"]:
            summary = {"role": "user", "content": "[Summary: we spoke about France and Italy.]"}
            rewrite = {"replacement": [summary], "covers": [3, shaped["last_seq"] + 1]}
            node.post(f"{path}/compact", json=rewrite).raise_for_status()
            summaries += 1
    print(f"{len(QUESTIONS)} requests, {summaries} summaries, {refused} refused")
    return refused


if __name__ == "__main__":
    main()
