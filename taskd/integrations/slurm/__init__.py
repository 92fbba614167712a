"""The commands of Slurm, and the first process of each job. See docs/decisions/0056-slurm-compatibility-layer.md."""
