"""The commands of Slurm, and the first process of each job. See docs/decisions/0078-slurm-commands.md."""
