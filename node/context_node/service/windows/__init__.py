"""The parts of a read of a window. `service/window_reads.py` puts them together."""
