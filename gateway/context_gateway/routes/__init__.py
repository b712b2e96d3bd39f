"""The HTTP API.

    app = make_app(settings)        # In a running event loop. It closes what it has opened.

`app` has what all requests share. `responses` and `conversations` have the handlers.
"""
