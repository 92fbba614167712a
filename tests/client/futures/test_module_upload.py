"""Selection of the modules that are shipped to workers."""

from __future__ import annotations

import importlib
import io
import os
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

import taskd
from taskd.client.futures import module_upload
from taskd.errors import TooLarge


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A directory of modules on sys.path."""
    (tmp_path / "shapes").mkdir()
    (tmp_path / "shapes/__init__.py").write_text("")
    (tmp_path / "shapes/round.py").write_text("PI = 3")
    (tmp_path / "shapes/areas.json").write_text("{}")
    (tmp_path / "helpers.py").write_text("ANSWER = 42")
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for name in ("shapes", "shapes.round", "helpers"):
        sys.modules.pop(name, None)


def names(archive: bytes, project: Path) -> set[str]:
    """Return the archive's paths that are under `project`, relative to it."""
    paths = (Path("/", name) for name in zipfile.ZipFile(io.BytesIO(archive)).namelist())
    return {str(path.relative_to(project)) for path in paths if path.is_relative_to(project)}


def test_loaded_modules_of_the_user_travel_with_their_whole_packages(project):
    importlib.import_module("shapes.round")
    archive = module_upload.UserModules(True).archive().data
    assert names(archive, project) == {"shapes/__init__.py", "shapes/round.py", "shapes/areas.json"}
    assert names(archive, Path(taskd.__file__).parent) == set()
    libraries = names(archive, Path(module_upload.LIBRARIES_ROOT))
    assert {name.partition("/")[0] for name in libraries} == {"cloudpickle"}


def test_links_in_a_package_bring_their_content(project):
    (project / "elsewhere").mkdir()
    (project / "elsewhere/inner.py").touch()
    (project / "shapes/linked.py").symlink_to("../helpers.py")
    (project / "shapes/more").symlink_to("../elsewhere")
    (project / "shapes/circle").symlink_to(".")
    (project / "shapes/broken").symlink_to("nothing")
    found = names(module_upload.pack(["shapes"]), project / "shapes")
    assert found == {"__init__.py", "round.py", "areas.json", "linked.py", "more/inner.py"}


def test_modules_travel_that_only_a_function_imports(project):
    cell = "def area():\n    import helpers\n    import no_such_module\n    import csv\n"
    (project / "program.py").write_text(cell)
    (project / "helpers.py").write_text("from shapes.round import PI\nimport helpers")
    for main in (SimpleNamespace(__file__=str(project / "program.py")), SimpleNamespace(_ih=["", cell])):
        assert module_upload.user_module_mtimes({"__main__": main}).keys() == {"helpers", "shapes"}


def test_a_changed_module_makes_another_archive(project, monkeypatch):
    monkeypatch.setattr(module_upload, "CHECK_INTERVAL_S", -1.0)
    own = module_upload.UserModules(True)
    importlib.import_module("helpers")
    first = own.archive()
    assert own.archive() is first
    (project / "helpers.py").write_text("ANSWER = 43")
    os.utime(project / "helpers.py", (1, 1))
    assert b"ANSWER = 43" in own.archive().data


def test_a_module_travels_right_after_its_import(project, monkeypatch):
    monkeypatch.setattr(module_upload, "CHECK_INTERVAL_S", 3600.0)
    own = module_upload.UserModules(True)
    assert names(own.archive().data, project) == set()
    importlib.import_module("helpers")
    assert names(own.archive().data, project) == {"helpers.py"}


def test_ship_names_other_modules_or_none(project):
    for ship, wanted in ((["helpers"], {"helpers.py"}), (False, set())):
        assert names(module_upload.UserModules(ship).archive().data, project) == wanted
    with pytest.raises(ModuleNotFoundError, match="'no_such_module'"):
        module_upload.pack(["no_such_module"])


def test_equal_files_give_equal_bytes(project):
    before = module_upload.pack(["shapes"])
    os.utime(project / "shapes/round.py", (1, 1))
    assert module_upload.pack(["shapes"]) == before


def test_too_many_bytes_are_refused_with_the_names_of_the_largest(project, monkeypatch):
    monkeypatch.setattr(module_upload, "BYTES_MAX", 1 << 20)
    (project / "shapes/photo.raw").write_bytes(bytes(2 << 20))
    with pytest.raises(TooLarge, match=r"photo\.raw \(2 MiB\).*ship=\['package'\]"):
        module_upload.pack(["shapes"])
