"""Parses and builds the data of OpenAI's Responses API and Chat Completions, without I/O.

    request = parse_request(body, "auto")
    group = Group.of_response(chain_id, input_digest, nonce)
    output = Output(group, request.tools, request.model)
    events = output.feed(chunk)

Sources: Open Responses (openresponses.org, 2026-10-23), and the types of OpenAI's Python SDK.
"""
