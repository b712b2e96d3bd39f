"""A node's HTTP API, built on the public API of aiohttp.

    app = build_app(service, version="0.1.0", open_mode=True)
    server = await serve(app, "127.0.0.1", 4000)
    ...
    await server.stop()

A request passes through these modules in order:

1. `server` accepts the connection, and limits what unauthenticated clients can send.
2. `middlewares` assigns a request id, checks the API key, and queues the request under load.
3. `calls` parses and validates the input, using `schema.parsing` for all JSON.
4. A function in `handlers` calls the service layer. `routing` shows how to declare one.
5. `responses` turns any error into an HTTP response, which never includes a stack trace.
"""
