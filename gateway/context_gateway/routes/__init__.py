"""The gateway's HTTP API.

    app = make_app(settings)        # In a running event loop. It closes what it has opened.

`app` has the middleware, and `calls` has the helpers that handlers share. `completions`,
`responses`, `conversations` and `passthrough` have the handlers.
"""
