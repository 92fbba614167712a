"""The pure model that both roles share: tasks, events and effects."""
