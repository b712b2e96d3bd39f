"""What every stage of a turn reads: the request, the context, its history and its live state."""
