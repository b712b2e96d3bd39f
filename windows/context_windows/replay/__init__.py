"""`context-windows replay`: what recorded conversations cost under several ways to trim them, and
what the model would have missed.

    recording = Recording(conversation, settings, cache)
    score = replay(recording, methods.NEWEST_HALF, settings, prices)

`samples` chooses the conversations, and `recordings` finds their model calls. `needs` says what
each answer took from its context, and `contents` what a window has of that. `methods` makes the
windows, `prompt_caches` and `prices` bill them, and `scores` adds it all up. `report` and `picture`
show the result. The command needs the extra `replay`.
"""
