"""Programs that the handlers of several modules run."""

# Saves for longer than any wait for leftovers, and then exits as if it had succeeded.
# The child reports the start, because a process forked after SIGTERM would run until the grace period ends.
SAVING = ["bash", "-c", "trap 'sleep 2.5; touch saved; exit 0' TERM; (touch started; exec sleep 1000) & wait"]
