"""The process that stores the files of tasks, and moves them between nodes."""
