"""What applications import to declare handlers, and to submit them."""

from taskd.client.handler.declaration import (
    Current,
    HandlerError,
    HandlerOptions,
    Input,
    Retry,
    TaskHandler,
    around_calls,
    current,
    task,
)

__all__ = [
    "Current",
    "HandlerError",
    "HandlerOptions",
    "Input",
    "Retry",
    "TaskHandler",
    "around_calls",
    "current",
    "task",
]
