"""The commands of `contextstore backup`."""
