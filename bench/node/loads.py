"""The loads of the benchmarks: scripts for wrk, and the contexts that they need."""

import re
import subprocess
import tempfile
from dataclasses import dataclass

import aiohttp

CONTEXTS = 512
"""Number of contexts that get the appends; enough for all shards."""

TEXT = (
    "I would like to change the second leg of my trip: is there an earlier flight from Denver to"
    " Newark on the same day, and would my bag allowance stay as it is? My reservation is under the"
    " same account as before."
)
MESSAGE = (
    f'{{"role":"user","parts":[{{"type":"text","text":"{TEXT}"}}],"metadata":{{"source":"web"}}}}'
)


@dataclass(frozen=True, slots=True)
class Load:
    """A run of wrk. `weight` is the number of operations per request."""

    url: str
    script: str
    connections: int
    weight: int = 1

    def run(self, seconds: int) -> float:
        """Run the load and return the operations per second. Raises RuntimeError if any request
        failed, as errors are faster than real work."""
        with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
            script.write(self.script)
            script.flush()
            threads = "1"
            command = [
                "wrk",
                "-t",
                threads,
                "-c",
                str(self.connections),
                "-d",
                f"{seconds}s",
                "-s",
                script.name,
                self.url,
            ]
            output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        if "Non-2xx" in output or "Socket errors" in output:
            raise RuntimeError(f"some requests failed:\n{output}")
        found = re.search(r"Requests/sec:\s+([\d.]+)", output)
        if found is None:
            raise RuntimeError(f"wrk printed no rate:\n{output}")
        return float(found.group(1)) * self.weight


_POST = """
wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"
wrk.body = [==[{body}]==]
"""

_SPREAD = """
local at = 0
local requests = {{}}
function init(args)
  for i = 0, {contexts} - 1 do
    requests[i] = wrk.format(nil, "/v1/contexts/bench-" .. i .. "/messages?create=true")
  end
end
function request()
  at = (at + 7) % {contexts}
  return requests[at]
end
"""


def request_body(batch: int | None = None) -> str:
    """The body of an append with one message, or with `batch` messages."""
    if batch is None:
        return f'{{"message":{MESSAGE}}}'
    return f'{{"messages":[{",".join([MESSAGE] * batch)}]}}'


def appends(url: str, connections: int, batch: int | None = None, contexts: int = CONTEXTS) -> Load:
    """Durable appends, spread over contexts."""
    script = _POST.format(body=request_body(batch)) + _SPREAD.format(contexts=contexts)
    return Load(url, script, connections, batch or 1)


def reads(url: str, path: str, connections: int) -> Load:
    """GET requests for one path."""
    return Load(url + path, "", connections)


def window_after_append(url: str, context_id: str) -> Load:
    """Appends and reads of the window in turn, so that no read finds a cached window."""
    script = (
        _POST.format(body=request_body())
        + f"""
local turn = 0
local append, window
function init(args)
  append = wrk.format("POST", "/v1/contexts/{context_id}/messages")
  window = wrk.format("GET", "/v1/contexts/{context_id}/context", {{}}, "")
end
function request()
  turn = 1 - turn
  if turn == 1 then return append end
  return window
end
"""
    )
    return Load(url, script, 8)


def agent_steps(url: str) -> Load:
    """One agent: each append returns what is new in its window, in OpenAI's format."""
    script = f"""
local base, count, run = "none", 0, os.time()
local roles = {{"user", "assistant"}}
function request()
  count = count + 1
  local body = '{{"message":{{"role":"' .. roles[count % 2 + 1] .. '","content":"{TEXT}"}},'
    .. '"window":{{"format":"openai","base":"' .. base .. '"}}}}'
  local headers = {{["Content-Type"] = "application/json", ["Idempotency-Key"] = run .. count}}
  return wrk.format("POST", "/v1/contexts/agent/messages?create=true&format=openai", headers, body)
end
function response(status, headers, body) base = body:match('"base":"(.-)"') end
"""
    return Load(url, script, 1)


async def window_of_4000_tokens(url: str) -> tuple[str, bytes]:
    """Create a context with a window of about 4,000 tokens. Returns the window's path and bytes."""
    base = f"{url}/v1/contexts/bench-window"
    async with aiohttp.ClientSession() as session:
        async with session.put(base, json={"token_budget": 1_000_000}) as response:
            response.raise_for_status()
        async with session.get(base) as response:
            used = (await response.json())["used_tokens"]
        while used < 4_000:
            async with session.post(
                f"{base}/messages",
                data=request_body(),
                headers={"Content-Type": "application/json"},
            ) as response:
                response.raise_for_status()
                used += (await response.json())["token_estimate"]
        async with session.get(f"{base}/context") as response:
            return "/v1/contexts/bench-window/context", await response.read()
