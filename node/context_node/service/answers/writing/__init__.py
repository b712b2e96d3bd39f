"""Takes the writes of a running turn, and hands out its tool calls."""
