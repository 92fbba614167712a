"""Builds `python` tasks without an Executor."""

import pickle
from base64 import b64encode


def pickled(value: object) -> tuple[bytes, tuple[()]]:
    """Pickle a value as a task carries it, with no out-of-band buffers."""
    return pickle.dumps(value), ()


def work_param(*calls: str, initializer: str = "") -> str:
    """Return the `work` parameter of a task that evaluates the expressions in `calls`."""
    parts: dict[str, object] = {"function": pickled(eval), "calls": [pickled(((call,), {})) for call in calls]}
    if initializer:
        parts["initializer"] = pickled((exec, (initializer,)))
    return b64encode(pickle.dumps(parts)).decode()
