"""Replication of the leader's rows to its standbys."""
