"""What all groups of operations build on: routing, retries, histories and token counts."""
