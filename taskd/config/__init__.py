"""Defines and loads the daemon's settings."""
