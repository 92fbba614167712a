"""Tasks of the type `python`, made without an Executor."""

from __future__ import annotations

import pickle
from base64 import b64encode


def pickled(value: object) -> tuple[bytes, tuple[()]]:
    """A pickle without buffers, as it travels in a task."""
    return pickle.dumps(value), ()


def work(*calls: str, initializer: str = "") -> str:
    """The param `work` of a task that evaluates these texts."""
    parts: dict[str, object] = {"function": pickled(eval), "calls": [pickled(((call,), {})) for call in calls]}
    if initializer:
        parts["initializer"] = pickled((exec, (initializer,)))
    return b64encode(pickle.dumps(parts)).decode()
