"""`contextstore archive restore` and `contextstore archive verify`."""
