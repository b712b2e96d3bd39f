"""The Responses API and Chat Completions as data, without I/O.

    request = parse_request(body)
    output = Output(ResponseId.new(chain, digest), request.tools, request.model)
    events = output.feed(chunk)

Sources: Open Responses (openresponses.org, 2026-10-23), and the types of OpenAI's Python SDK.
"""
