"""The pure model shared by schedulers and workers: tasks, events and effects."""
