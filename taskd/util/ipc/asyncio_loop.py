"""Adapter that runs frame channels (loop.py) on the asyncio event loop."""

import asyncio
import select
from collections.abc import Callable


class AsyncioWatcher:
    """Implements loop.Watcher for asyncio. Must be created inside a running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.call_soon = self._loop.call_soon

    def watch(self, descriptor: int, on_ready: Callable[[int], None], events: int = select.EPOLLIN) -> None:
        """Call `on_ready` whenever the descriptor is ready. A second call replaces the callback and the events."""
        self._loop.add_reader(descriptor, on_ready, select.EPOLLIN)
        if events & select.EPOLLOUT:
            self._loop.add_writer(descriptor, on_ready, select.EPOLLOUT)
        else:
            self._loop.remove_writer(descriptor)

    def unwatch(self, descriptor: int) -> None:
        self._loop.remove_reader(descriptor)
        self._loop.remove_writer(descriptor)
