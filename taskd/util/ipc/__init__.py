"""Frames between processes of one machine, and the small event loop of the supervisor."""
