"""`context-windows replay`: what recorded conversations cost under several ways to trim them.

`methods` makes the windows, `prompt_caches` bills them, `scores` checks what they keep, and
`report` and `picture` show the result. The command needs the extra `replay`.
"""
