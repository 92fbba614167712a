"""Parses and validates submissions into tasks."""
