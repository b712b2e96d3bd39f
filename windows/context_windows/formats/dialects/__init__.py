"""One module a format: its messages into parts and back, and turns into its requests.

Each has `parse_message(message)`, its reverse `build_message(message, style)` for the
`detect_style(message)`, and `build_body(grouped, rules, omitted)`.

`build_body` writes the turns behind `grouped.boundary`. A dialect that looks at earlier elements
notes in the seam what it needs of them, and raises `CrossesBoundary` where it would change one.
"""
