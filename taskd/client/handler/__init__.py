"""The API that applications import to declare and submit handlers."""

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
