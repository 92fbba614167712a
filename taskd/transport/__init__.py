"""Connections between nodes: mutual TLS, dialing, and the mesh of peers."""
