"""The settings: their description, and how they are read."""
