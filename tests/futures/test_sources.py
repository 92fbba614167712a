"""Which modules travel to the workers."""

from __future__ import annotations

import importlib
import io
import os
import sys
import zipfile
from types import SimpleNamespace

import pytest

from taskd.errors import TooLarge
from taskd.futures import sources


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A directory with modules, in sys.path."""
    (tmp_path / "shapes").mkdir()
    (tmp_path / "shapes/__init__.py").write_text("")
    (tmp_path / "shapes/round.py").write_text("PI = 3")
    (tmp_path / "shapes/areas.json").write_text("{}")
    (tmp_path / "helpers.py").write_text("ANSWER = 42")
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for name in ("shapes", "shapes.round", "helpers"):
        sys.modules.pop(name, None)


def names(archive: bytes) -> set[str]:
    """What is in an archive, besides cloudpickle."""
    return {name for name in zipfile.ZipFile(io.BytesIO(archive)).namelist() if not name.startswith("cloudpickle/")}


def test_loaded_modules_of_the_user_travel_with_their_whole_packages(project):
    stored = []
    own = sources.OwnModules(True, lambda archive: stored.append(archive) or "1f")
    importlib.import_module("shapes.round")
    assert own.name() == "1f"
    assert {"shapes/__init__.py", "shapes/round.py", "shapes/areas.json"} <= names(stored[0])
    assert not {name for name in names(stored[0]) if name.startswith(("pytest", "helpers", "taskd", "json"))}


def test_modules_travel_that_only_a_function_imports(project):
    cell = "def area():\n    import helpers\n    import no_such_module\n    import csv\n"
    (project / "program.py").write_text(cell)
    (project / "helpers.py").write_text("from shapes.round import PI\nimport helpers")
    for main in (SimpleNamespace(__file__=str(project / "program.py")), SimpleNamespace(_ih=["", cell])):
        assert sources.own_modules({"__main__": main}).keys() == {"helpers", "shapes"}


def test_a_changed_module_makes_another_archive(project, monkeypatch):
    monkeypatch.setattr(sources, "LOOK_S", -1.0)
    stored = []
    own = sources.OwnModules(True, lambda archive: stored.append(archive) or str(len(stored)))
    importlib.import_module("helpers")
    assert (own.name(), own.name()) == ("1", "1")
    (project / "helpers.py").write_text("ANSWER = 43")
    os.utime(project / "helpers.py", (1, 1))
    assert own.name() == "2"
    assert zipfile.ZipFile(io.BytesIO(stored[1])).read("helpers.py") == b"ANSWER = 43"
    importlib.import_module("shapes")
    assert own.name() == "3"


def test_ship_names_other_modules_or_none(project):
    for ship, wanted in ((["helpers"], {"helpers.py"}), (False, set())):
        stored = []
        sources.OwnModules(ship, lambda archive, stored=stored: stored.append(archive) or "1f").name()
        assert names(stored[0]) == wanted
    with pytest.raises(ModuleNotFoundError, match="'no_such_module'"):
        sources.pack(["no_such_module"])


def test_equal_files_give_equal_bytes(project):
    before = sources.pack(["shapes"])
    os.utime(project / "shapes/round.py", (1, 1))
    assert sources.pack(["shapes"]) == before


def test_too_many_bytes_are_refused_with_the_names_of_the_largest(project, monkeypatch):
    monkeypatch.setattr(sources, "BYTES_MAX", 1 << 20)
    (project / "shapes/photo.raw").write_bytes(bytes(2 << 20))
    with pytest.raises(TooLarge, match=r"photo\.raw \(2 MiB\).*ship=\['package'\]"):
        sources.pack(["shapes"])
