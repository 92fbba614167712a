"""Turns the JSON of a submission into validated tasks."""
