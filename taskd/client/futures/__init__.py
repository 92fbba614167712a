"""Runs the functions of a script or notebook across the cluster, with the `concurrent.futures` interface."""
