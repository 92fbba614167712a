"""The command line: one function for each command. They use the client."""

import sys

# SIGHUP would end a daemon that still imports its modules. Every entry point passes here before those imports. The
# daemon unblocks the signal when it has a handler.
if sys.argv[1:2] == ["start"] and sys.platform == "linux":
    import signal

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
