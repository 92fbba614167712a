"""The worker role: its state machine, the task runners, the process supervisor and the journal."""
