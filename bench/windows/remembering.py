"""`make bench NAME=remembering`: a real small model answers from a note, and from another chat.

It talks to llama-server through the gateway, with the default policy, with memory across chats, and
with notes. The first run installs llama.cpp (1 GB) and converts SmolLM2-135M-Instruct into build/.
"""

import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from contextstore import Store
from support.gateway.gateways import Gateway, running_gateway
from support.gateway.llama import MODEL, running_llama
from support.nodes.contextstore_process import running_node

POLICIES = {
    "plain": {"strategy": "last_n"},
    "memory": {"strategy": "semantic", "recall": {"when": "always", "scope": "user"}},
    "notes": {"strategy": "semantic"},
}
PLACES = "France", "Peru", "Japan", "Kenya", "Canada", "Norway", "India", "Chile"


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        running_node(Path(folder)) as node,
        running_llama(512) as llama,
        Store(node.url) as store,
    ):
        for name, policy in POLICIES.items():
            store.request("PUT", f"/v1/policies/{name}", policy)
            with running_gateway(node.url, str(llama.base_url), "--policy", name) as gateway:
                if name != "memory":
                    fillers = [f"Name a city in {place}." for place in PLACES * 3]
                    chat(
                        gateway,
                        name,
                        "My dog is called Biscuit.",
                        *fillers,
                        "What is my dog called?",
                    )
                if name != "notes":
                    chat(gateway, name, "My favourite fruit is mango.")
                    chat(gateway, name, "What is my favourite fruit?")


def chat(gateway: Gateway, policy: str, *questions: str) -> None:
    """Print the first and the last question of a new chat, and the last answer."""
    response = None
    for question in questions:
        response = gateway.ask(question, response, model=MODEL, user=policy, max_output_tokens=20)
    assert response is not None
    asked = f" ({len(questions) - 2} turns) ".join(dict.fromkeys([questions[0], questions[-1]]))
    print(f"{policy}: {asked} -> {response['output'][0]['content'][0]['text']!r}", flush=True)


if __name__ == "__main__":
    main()
