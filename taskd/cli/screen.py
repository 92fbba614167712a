"""A full-screen terminal display that is redrawn repeatedly, for `--watch`."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from taskd.util.system.standard_streams import unescaped_stream


def has_screen() -> bool:
    return sys.stdout.isatty() and os.environ.get("TERM") != "dumb"


@contextmanager
def open_screen() -> Iterator[Callable[[str], None]]:
    """Yield a function that draws each frame over the previous one."""
    from rich.console import Console
    from rich.live import Live as LiveDisplay
    from rich.text import Text

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Unwind on SIGTERM to restore the cursor.
    console = Console(file=unescaped_stream(sys.stdout), highlight=False)
    with LiveDisplay(console=console, screen=True, auto_refresh=False) as screen:
        yield lambda text: screen.update(Text.from_ansi(text, no_wrap=True), refresh=True)
