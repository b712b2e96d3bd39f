"""A provider on loopback that refuses what the real ones refuse.

    with running(tool_loop(2)) as provider:
        OpenAI(base_url=f"{provider.url}/v1", api_key="none")

It serves Chat Completions and Responses of OpenAI, Messages of Anthropic, and generateContent of
Gemini, each also as a stream. The validators check every request: the provider answers one that
they refuse with status 400 and the provider's own form of the error. It signs reasoning for the
conversation that it saw. A `Meter` counts the tokens of requests, and applies the provider's rules
for its prompt cache.

To run it alone, as for an example app:

    PYTHONPATH=tests python -m formats.provider --port 4100
"""

from formats.provider.answers import Answer, Answerer, Call, Rejection, Request, Usage, tool_loop
from formats.provider.billing import Meter
from formats.provider.server import Provider, running

__all__ = [
    "Answer",
    "Answerer",
    "Call",
    "Meter",
    "Provider",
    "Rejection",
    "Request",
    "Usage",
    "running",
    "tool_loop",
]
