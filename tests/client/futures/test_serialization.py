"""Unpickling calls on a worker that is missing some of the client's modules."""

import pickle
import sys
from io import BytesIO
from types import ModuleType

import pytest

from taskd.client.futures.serialization import CallPickler


def test_ipython_warning_category_unpickles_without_ipython(monkeypatch: pytest.MonkeyPatch) -> None:
    category = type("Provisional", (FutureWarning,), {"__module__": "IPython"})
    kernel = ModuleType("IPython")
    vars(kernel)["Provisional"] = category
    monkeypatch.setitem(sys.modules, "IPython", kernel)
    file = BytesIO()
    CallPickler(file, lambda buffer: True).dump([category, FutureWarning])
    monkeypatch.setitem(sys.modules, "IPython", None)
    stand_in, builtin = pickle.loads(file.getvalue())
    assert builtin is FutureWarning
    assert issubclass(stand_in, Warning)
    assert not issubclass(FutureWarning, stand_in), "the filter must not hide other warnings"
