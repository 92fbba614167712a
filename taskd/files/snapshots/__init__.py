"""Snapshots of a `resume` task's directory: their format, creation and restoration."""
