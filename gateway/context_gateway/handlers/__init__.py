"""Takes one request from its parsed body to its answer: fits it, calls the model, and stores it."""
