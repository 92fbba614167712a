"""Selection of the modules that are uploaded to workers."""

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


def archived_paths(archive: bytes, project: Path) -> set[str]:
    """Return the archive's paths that are under `project`, relative to it."""
    paths = (Path("/", name) for name in zipfile.ZipFile(io.BytesIO(archive)).namelist())
    return {str(path.relative_to(project)) for path in paths if path.is_relative_to(project)}


def test_imported_user_modules_are_uploaded_as_whole_packages(project):
    importlib.import_module("shapes.round")
    archive = module_upload.UserModules(True).archive().data
    assert archived_paths(archive, project) == {"shapes/__init__.py", "shapes/round.py", "shapes/areas.json"}
    assert archived_paths(archive, Path(taskd.__file__).parent) == set()
    libraries = archived_paths(archive, Path(module_upload.LIBRARIES_ROOT))
    assert {name.partition("/")[0] for name in libraries} == {"cloudpickle"}


def test_symlinks_in_package_are_followed(project):
    (project / "elsewhere").mkdir()
    (project / "elsewhere/inner.py").touch()
    (project / "shapes/linked.py").symlink_to("../helpers.py")
    (project / "shapes/more").symlink_to("../elsewhere")
    (project / "shapes/circle").symlink_to(".")
    (project / "shapes/broken").symlink_to("nothing")
    packed = archived_paths(module_upload.pack(["shapes"]), project / "shapes")
    assert packed == {"__init__.py", "round.py", "areas.json", "linked.py", "more/inner.py"}


def test_modules_imported_inside_functions_are_uploaded(project):
    cell = "def area():\n    import helpers\n    import no_such_module\n    import csv\n"
    (project / "program.py").write_text(cell)
    (project / "helpers.py").write_text("from shapes.round import PI\nimport helpers")
    for main in (SimpleNamespace(__file__=str(project / "program.py")), SimpleNamespace(_ih=["", cell])):
        assert module_upload.user_module_mtimes({"__main__": main}).keys() == {"helpers", "shapes"}


def test_changed_module_rebuilds_archive(project, monkeypatch):
    monkeypatch.setattr(module_upload, "CHECK_INTERVAL_S", -1.0)
    local_modules = module_upload.UserModules(True)
    importlib.import_module("helpers")
    first = local_modules.archive()
    assert local_modules.archive() is first
    (project / "helpers.py").write_text("ANSWER = 43")
    os.utime(project / "helpers.py", (1, 1))
    assert b"ANSWER = 43" in local_modules.archive().data


def test_newly_imported_module_is_added_to_archive_immediately(project, monkeypatch):
    monkeypatch.setattr(module_upload, "CHECK_INTERVAL_S", 3600.0)
    local_modules = module_upload.UserModules(True)
    assert archived_paths(local_modules.archive().data, project) == set()
    importlib.import_module("helpers")
    assert archived_paths(local_modules.archive().data, project) == {"helpers.py"}


def test_ship_option_selects_modules_or_disables_module_upload(project):
    for ship, expected in ((["helpers"], {"helpers.py"}), (False, set())):
        assert archived_paths(module_upload.UserModules(ship).archive().data, project) == expected
    with pytest.raises(ModuleNotFoundError, match="'no_such_module'"):
        module_upload.pack(["no_such_module"])


def test_archive_is_independent_of_mtimes(project):
    before = module_upload.pack(["shapes"])
    os.utime(project / "shapes/round.py", (1, 1))
    assert module_upload.pack(["shapes"]) == before


def test_oversized_archive_error_lists_largest_files(project, monkeypatch):
    monkeypatch.setattr(module_upload, "BYTES_MAX", 1 << 20)
    (project / "shapes/photo.raw").write_bytes(bytes(2 << 20))
    with pytest.raises(TooLarge, match=r"photo\.raw \(2 MiB\).*ship=\['package'\]"):
        module_upload.pack(["shapes"])
