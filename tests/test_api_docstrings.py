"""`help()` explains each argument, option and return value of the public Python API.

ruff checks the form of these docstrings, but accepts one that has no sections at all.
"""

import inspect
import re
from collections.abc import Iterator
from typing import Any, is_typeddict

import taskd
import taskd.client
from taskd.client.files.task_files import TaskFiles
from taskd.client.futures.batches import Future
from taskd.client.handler import Current
from taskd.client.schedules import Scheduled
from taskd.testing import TaskInTest, as_task

PUBLIC = [
    *(getattr(taskd, name) for name in taskd.__all__ if name != "__version__"),
    *(getattr(taskd.client, name) for name in taskd.client.__all__),
    *(Current, Future, Scheduled, TaskFiles, TaskInTest, as_task),
]
CONSTRUCTED = [taskd.Client, taskd.AsyncClient, taskd.Executor, taskd.client.ApiError, taskd.client.TaskFailed]


def undocumented(names: Any, documented: Any) -> list[str]:
    text = documented.__doc__ or ""
    return [name for name in names if name != "self" and not re.search(rf"^ +\**{name}: ", text, re.MULTILINE)]


def public_functions() -> Iterator[Any]:
    for public in PUBLIC:
        if inspect.isfunction(public):
            yield public
            continue
        for name, method in inspect.getmembers(public, inspect.isfunction):
            if not name.startswith("_") and method.__module__.startswith("taskd."):
                yield method


def test_functions_document_arguments_and_return_values():
    for function in public_functions():
        signature = inspect.signature(function)
        assert undocumented(signature.parameters, function) == [], function
        if signature.return_annotation not in (None, "None"):
            assert re.search("(Returns|Yields):", function.__doc__), function


def test_classes_document_constructor_arguments():
    for cls in CONSTRUCTED:
        assert undocumented(inspect.signature(cls.__init__).parameters, cls) == [], cls


def test_each_keyword_option_of_public_api_is_documented():
    for options in filter(is_typeddict, PUBLIC):
        names = options.__annotations__.keys()
        if options is taskd.client.HttpOptions:
            names -= taskd.client.Options.__annotations__.keys()
        assert undocumented(names, options) == [], options
