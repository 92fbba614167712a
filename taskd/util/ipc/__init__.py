"""Framed communication between local processes, and the supervisor's minimal event loop."""
