"""What real programs wrote for one small chat about the weather.

- `go_unions` and `go_variants`: `json.Marshal` of responses that openai-go 3.111.0 and
  anthropic-sdk-go 1.84.0 had parsed; the variants after `AsAny()` or `ToParam()`, or of a chat.
- `livekit_items` and `livekit_converted`: `to_dict()` and `to_provider_format("openai")` of a
  `ChatContext` of livekit-agents 1.8.10, in which the user speaks while a tool runs.
- `strands`: the messages of a `BidiAgent` of strands-agents 1.72.0, with a scripted model.
- `mastra_rows`: the table `mastra_messages` of @mastra/pg 1.27.1 and @mastra/core 1.85.0.
"""

import json
from pathlib import Path
from typing import Any

OUTPUTS: dict[str, list[Any]] = json.loads(Path(__file__).with_suffix(".json").read_text())
