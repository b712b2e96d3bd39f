"""The HTTP API, an aiohttp application: requests in, typed calls to the service, JSON out.

    app = build_app(service, version="0.1.0", open_mode=True)
    server = await serve(app, "127.0.0.1", 4000)
    ...
    await server.stop()

`server` listens, and limits what clients can send before a key is checked. The `middlewares` give a
request its id, check its key (`auth`), and wait for `admission`. `calls` parses the request into
the types of `schema`, and one of the `handlers` calls the service. Each handler declares its route,
as `routing` shows. `responses` maps each error to a status.

Only validated values reach the service. `schema.parsing` is the only parser of clients' JSON. No
response carries a stack trace. aiohttp is used only through its public API.
"""
