"""Takes an answer back, or rejects a question, because the app's guard has objected."""
