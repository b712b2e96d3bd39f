"""A chat with a long answer and a pause, after which the default window keeps that answer whole."""

BUDGET = 8_000
SPEECH = " ".join(f"This is sentence {number} of my speach." for number in range(340))
"""It has 3,400 tokens."""
MESSAGES = [
    {"role": role, "content": text, "inserted_at": f"2026-01-01T10:{minute:02}:00Z"}
    for role, text, minute in (
        ("user", "Write a speech for the wedding.", 0),
        ("assistant", SPEECH, 1),
        ("user", "Fix its typos.", 8),
    )
]
