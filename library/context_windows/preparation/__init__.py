"""Validates and counts a caller's message, so that it can be added to a window.

    message = read_message(b'{"role": "user", "content": "Hello"}', "messages[0]")
    (prepared,) = prepare_all([message], "o200k_base", has_key=False)

`new_messages` parses and validates a message in any format. `costs` counts the tokens of its parts,
both complete and shortened. `prepared_messages` defines the result, which carries these counts so
that a window needs no tokenizer. `histories` numbers prepared messages as a store would.
"""
