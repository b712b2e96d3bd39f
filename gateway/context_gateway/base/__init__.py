"""What all other parts use: settings, metrics, and the fair sharing of memory and CPU time."""
