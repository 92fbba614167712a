"""The scheduler role as pure state machines: leader election, replication and task placement."""
