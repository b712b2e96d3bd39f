"""Search in chat histories, and recall: finding old messages that are relevant to a new question,
and quoting them in the window."""
