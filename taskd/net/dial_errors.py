"""Remembers why schedulers could not be reached lately, so that a node without a leader can name the cause."""

from __future__ import annotations

REMEMBERED_S = 120.0
REMEMBERED_MAX = 5  # Addresses that are remembered. Few, because any machine on the network can cause an entry.


class DialErrors:
    """The last problem with each address. Times are monotonic."""

    def __init__(self) -> None:
        self._by_address: dict[str, tuple[str, float]] = {}

    def note(self, address: str, problem: str, until: float) -> None:
        """`problem` is the rest of a sentence that begins with the address, such as "does not answer"."""
        self._by_address.pop(address, None)
        self._by_address[address] = problem, until
        if len(self._by_address) > REMEMBERED_MAX:
            del self._by_address[next(iter(self._by_address))]

    def sentences(self, now: float) -> list[str]:
        """The problems that are still current."""
        return [f"{address} {problem}" for address, (problem, until) in sorted(self._by_address.items()) if now < until]
