"""The command-line interface: one function per command, built on the client."""

import sys

# SIGHUP would kill a daemon that is still importing its modules. Every entry point runs this code before those imports.
# The daemon unblocks the signal once it has installed a handler.
if sys.argv[1:2] == ["start"] and sys.platform == "linux":
    import signal

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
