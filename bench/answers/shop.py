"""What the apps in Python share: their settings, their login and their tool."""

import os
from pathlib import Path
from typing import Annotated, Any

from fastapi import Body, Depends, Header

Json = dict[str, Any]

MODEL, BUDGET_TOKENS = "gpt-5.2", 32_000
SERVER_URLS = os.environ["SERVER_URLS"].split()
RESULTS, RESULT_CHARS = Path(os.environ["RESULTS_FILE"]).read_text(), 4200

ORDER = {"type": "object", "properties": {"order": {"type": "integer"}}}
TRACK = {"name": "track", "description": "Say where an order is.", "parameters": ORDER}


async def current_user(user: Annotated[str, Header()]) -> str:
    return user


User = Annotated[str, Depends(current_user)]
Field = Annotated[str, Body()]


async def track(order: int) -> str:
    """Say where an order is."""
    return RESULTS[order : order + RESULT_CHARS]
