"""Backing up, restoring and migrating a scheduler's database."""
