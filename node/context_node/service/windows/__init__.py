"""The parts of a read of a window. `service/windows/window_reads.py` puts them together."""
