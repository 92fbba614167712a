"""Slurm-compatible commands and the job wrapper. See docs/decisions/0056-slurm-compatibility-layer.md."""
