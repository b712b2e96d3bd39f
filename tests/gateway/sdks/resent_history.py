"""Resends a history with OpenAI's SDK, and checks in which chain each response is stored."""

import sys
from typing import Any

import openai

client = openai.OpenAI(base_url=sys.argv[1], api_key=sys.argv[2])


def ask(items: list[Any]) -> Any:
    return client.responses.create(model="chat", input=items)


def chain_of(response: Any) -> str:
    return str(response.id[5:19])


for turns_sent in 100, 2:
    items: list[list[Any]] = []
    texts: list[Any] = []
    responses: list[Any] = []
    for turn in range(5):
        rules = {"role": "system", "content": f"It is {turn} o'clock."}
        question = {"role": "user", "content": f"Question {turn} of {turns_sent}"}
        earlier = [item for each in items[-turns_sent:] for item in each]
        responses.append(response := ask([rules, *earlier, question]))
        items.append([question, *response.output])
        texts += [question, {"role": "assistant", "content": response.output_text}]
    assert len({*map(chain_of, responses)}) == 1

    stranger = ask([*texts[-4:], {"role": "user", "content": "Mine"}])
    assert chain_of(stranger) != chain_of(response)
    client.responses.delete(stranger.id)
    assert client.responses.retrieve(response.id).output_text == response.output_text
