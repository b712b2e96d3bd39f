"""`context-windows replay` compares ways to trim recorded conversations: what each would have cost,
and what the model would have missed.

    recording = Recording(conversation, settings, cache)
    score = replay(recording, methods.NEWEST_HALF, settings, prices)

- `samples` chooses the conversations, and `recordings` finds their model calls.
- `needs` finds the earlier text that each answer used, and `contents` looks for it in a window.
- `methods` builds the windows, and `prompt_caches` and `prices` compute their cost.
- `scores` adds up the results, and `report` and `picture` present them.

The command requires the package's `replay` extra.
"""
