"""Clients for the Kubernetes API and for the nodes, and the Lease that elects one operator."""
