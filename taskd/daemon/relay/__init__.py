"""Relaying of API requests and responses between nodes."""
