"""How the client resolves a project's packages, using the real uv and an index on loopback."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from taskd.client.project.choice import WorkerSystems
from taskd.client.project.discovery import find_project
from taskd.client.project.environment import ProjectEnvironment, describe_environment
from taskd.client.project.requirements import path_of_url
from taskd.client.project.uv_commands import downloadable_pythons
from taskd.errors import InvalidRequest
from taskd.util.system.uv_program import find_uv
from tests.support.package_index import Index, pyproject, wheel, write_files
from tests.support.runner_harness import needs_root

SITE = ".venv/lib/python3.11/site-packages"
HEADER = '# /// script\n# requires-python = ">=3.10"\n#\n# dependencies = ["leaf<2"]\n# ///\n'


@pytest.fixture(scope="module", autouse=True)
def packages(index: Index) -> None:
    index.add("leaf", "1.0")
    index.add("leaf", "2.0")
    index.add("windows", "1.0")
    index.add("tree", "1.0", "Requires-Dist: leaf", "Requires-Dist: windows ; sys_platform == 'win32'")
    index.add("modern", "1.0", "Requires-Python: >=3.11")


def environment(*argv: str, pythons: tuple[str, ...] = ("3.11",)) -> ProjectEnvironment:
    wheelhouse = str(Path("wheelhouse").absolute()) if Path("wheelhouse").exists() else ""
    resolved, _ = describe_environment(find_project(str(Path.cwd()), argv), wheelhouse, WorkerSystems(pythons))
    assert resolved is not None
    return resolved


def notes(*variables: str) -> list[str]:
    _, all_notes = describe_environment(find_project(str(Path.cwd()), ()), "", WorkerSystems(["3.11"]), variables)
    return [note.text for note in all_notes]


def package_list(resolved: ProjectEnvironment) -> list[str]:
    content = resolved.contents["environment/packages.txt"]
    assert isinstance(content, bytes)
    return content.decode().splitlines()[1:]


def pins(resolved: ProjectEnvironment) -> list[str]:
    return [line.split()[0] for line in package_list(resolved)]


def lock() -> None:
    subprocess.run([find_uv(), "lock", "--quiet", "--python", sys.executable], check=True)


@pytest.mark.parametrize(
    ("files", "found_root", "manifest"),
    [
        ({}, "", None),
        ({"requirements.txt": ""}, "", "requirements.txt"),
        ({"requirements.txt": "", "a/requirements.txt": ""}, "a", "a/requirements.txt"),
        ({"requirements.txt": "", "a/pyproject.toml": "[tool.ruff]"}, "", "requirements.txt"),
        ({"requirements.txt": "", "pyproject.toml": pyproject("own")}, "", "requirements.txt"),
        ({"requirements.txt": "", "pyproject.toml": pyproject("own", "leaf")}, "", "pyproject.toml"),
        (
            {"pyproject.toml": "tool.uv.workspace.members = ['*']", "a/pyproject.toml": pyproject("a")},
            "",
            "a/pyproject.toml",
        ),
        ({"requirements.txt": "", "a/b/main.py": HEADER}, "", "a/b/main.py"),
        ({"../requirements.txt": ""}, "", None),
    ],
)
def test_project_is_found_from_subdirectory(root: Path, files, found_root: str, manifest: str | None) -> None:
    write_files(root, {"a/b/main.py": "", **files})
    project = find_project(str(root / "a/b"), ["python", "-u", "main.py"])
    assert (Path(project.root), project.manifest) == (root / found_root, manifest and root / manifest)


def test_home_directory_is_not_a_project(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(root))
    with pytest.raises(InvalidRequest, match="would send all of"):
        find_project(str(root))


def test_manifest_in_world_writable_directory_is_ignored(root: Path) -> None:
    write_files(root, {"scratch/requirements.txt": "./planted", "scratch/own/main.py": ""})
    (root / "scratch").chmod(0o1777)
    assert find_project(str(root / "scratch/own"))[:2] == (str(root / "scratch/own"), None)


@pytest.mark.parametrize(
    "head",
    [
        "[tool.poetry]\nname = 'own'\nversion = '1'",
        "[build-system]\nbuild-backend = 'poetry.core.masonry.api'\n[tool.poetry]\npackage-mode = false",
        "[project]\nname = 'own'\nversion = '1'",
    ],
)
def test_poetry_only_dependencies_are_rejected_and_suggested_requirements_txt_works(root: Path, head: str) -> None:
    write_files(root, {"pyproject.toml": f"{head}\n[tool.poetry.dependencies]\nleaf = '*'"})
    with pytest.raises(InvalidRequest, match=r"or in a requirements\.txt"):
        environment()
    write_files(root, {"requirements.txt": "leaf==1.0"})
    assert pins(environment()) == ["leaf==1.0"]


def test_default_groups_and_poetry_lock_are_honored(root: Path) -> None:
    groups = "[dependency-groups]\ndev = ['modern']\ntrain = ['leaf']\n[tool.uv]\ndefault-groups = ['train']"
    write_files(root, {"pyproject.toml": pyproject("own", "windows", extra=groups)})
    write_files(root, {"poetry.lock": '[[package]]\nname = "leaf"\nversion = "1.0"\n'})
    assert pins(environment()) == ["leaf==1.0", "windows==1.0"]


@pytest.mark.parametrize(("version", "is_told"), [("1.0", False), ("0.9", True)])
def test_locked_version_missing_from_index_is_reported(root: Path, version: str, is_told: bool) -> None:
    write_files(root, {"pyproject.toml": pyproject("own", "leaf")})
    write_files(root, {"pdm.lock": f'[[package]]\nname = "leaf"\nversion = "{version}"\n'})
    assert any(f"instead of {version}" in note for note in notes()) == is_told


@pytest.mark.parametrize("dev", ["own[gpu]", "plugin"])
def test_project_itself_is_never_resolved_from_index(root: Path, index: Index, dev: str) -> None:
    index.add("own", "9.0")
    index.add("plugin", "1.0", "Requires-Dist: own[gpu]")
    extra_toml = f"[project.optional-dependencies]\ngpu = ['leaf']\n[dependency-groups]\ndev = ['{dev}']"
    write_files(root, {"pyproject.toml": pyproject("own", "windows", extra=extra_toml)})
    assert set(pins(environment())) - {"plugin==1.0"} == {"leaf==2.0", "windows==1.0"}


def test_uv_constraint_variable_is_honored(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files(root, {"pyproject.toml": pyproject("own", "leaf"), "limits.txt": "leaf<2"})
    monkeypatch.setenv("UV_CONSTRAINT", str(root / "limits.txt"))
    assert pins(environment()) == ["leaf==1.0"]


def test_dynamic_dependencies_are_reread_after_change(root: Path) -> None:
    backend = """
import os
def prepare_metadata_for_build_wheel(directory, config_settings=None):
    os.mkdir(f"{directory}/own-1.dist-info")
    with open(f"{directory}/own-1.dist-info/METADATA", "w") as file:
        print("Metadata-Version: 2.1", "Name: own", "Version: 1", sep="\\n", file=file)
        print("Requires-Dist:", open("needs.cfg").read(), file=file)
    return "own-1.dist-info"
prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel
"""
    build = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n"
    table = "[project]\nname = 'own'\nversion = '1'\ndynamic = ['dependencies']\n[tool.own]\nfile = 'needs.cfg'"
    write_files(root, {"pyproject.toml": build + table, "backend.py": backend})
    for requirement in ("leaf==1.0", "leaf==2.0"):
        write_files(root, {"needs.cfg": requirement})
        assert pins(environment()) == [requirement]


def test_dependencies_of_rebuilt_wheel_are_reread(root: Path) -> None:
    write_files(root, {"requirements.txt": "./mine-1.0-py3-none-any.whl"})
    for requirement in ("leaf==1.0", "leaf==2.0"):
        write_files(root, dict([wheel("mine", "1.0", f"Requires-Dist: {requirement}")]))
        assert requirement in pins(environment())


def test_warns_if_git_dependency_resolves_to_other_commit_than_installed_locally(root: Path) -> None:
    upstream = write_files(root.parent / "upstream", {"pyproject.toml": pyproject("moved")})
    commit = "git init -q; git add .; git -c user.name=A -c user.email=a@b commit -qm a"
    subprocess.run(commit, cwd=upstream, shell=True, check=True)
    origin = '{"url": "https://example.org", "vcs_info": {"commit_id": "0123456789"}}'
    write_files(root, {"requirements.txt": f"moved @ git+{upstream.as_uri()}", ".venv/pyvenv.cfg": "version = 3.11.1"})
    write_files(root / SITE, {"moved-1.2.dist-info/direct_url.json": origin})
    assert "instead of 01234567" in notes()[0]


def test_versions_are_resolved_once_and_for_linux(root: Path, index: Index) -> None:
    index.add("moving", "1.0")
    write_files(root, {"requirements.txt": "-r more.txt", "more.txt": "tree\nmoving  # a comment"})
    first = environment()
    assert (pins(first), first.packages) == (["leaf==2.0", "moving==1.0", "tree==1.0"], 3)
    index.add("moving", "2.0")
    write_files(root, {"main.py": "an edit"})
    assert environment() == first
    write_files(root, {"more.txt": "leaf<2\nmoving"})
    assert pins(environment()) == ["leaf==1.0", "moving==1.0"], "other packages keep their versions"


def test_versions_in_user_environment_are_preferred(root: Path) -> None:
    write_files(root, {"requirements.txt": "leaf", ".venv/pyvenv.cfg": "version = 3.12.1"})
    write_files(root, {".venv/lib/python3.12/site-packages/leaf-1.0.dist-info/METADATA": ""})
    found = environment(pythons=("3.11", "3.12"))
    assert (pins(found), found.pythons) == (["leaf==1.0"], ["3.12", "3.11"])


def test_lock_file_is_used_unless_stale(root: Path) -> None:
    write_files(root, {"pyproject.toml": pyproject("own", "leaf<2")})
    lock()
    write_files(root, {"pyproject.toml": pyproject("own", "leaf")})
    with pytest.raises(InvalidRequest, match=r"(?s)uv.lock cannot be used.*run `uv lock`"):
        environment()
    lock()
    assert (pins(environment()), environment().listed_in) == (["leaf==1.0"], "uv.lock")


def test_inline_script_metadata_overrides_project_packages(root: Path) -> None:
    write_files(root, {"requirements.txt": "tree", "main.py": HEADER})
    found = environment("python", "main.py", pythons=("3.9", "3.10", "3.12"))
    assert (pins(found), found.pythons) == (["leaf==1.0"], ["3.10", "3.12"])


@pytest.mark.parametrize(
    ("command", "is_script"),
    [
        ("python3 tool", True),
        ("python -u tool", True),
        ("uv run ./tool", True),
        ("cat tool", False),
        ("python -m tool", False),
    ],
)
def test_inline_metadata_is_read_from_script_without_extension(root: Path, command: str, is_script: bool) -> None:
    write_files(root, {"requirements.txt": "tree", "tool": HEADER})
    assert find_project(str(root), command.split()).is_script == is_script


def test_local_path_dependencies_are_listed_separately_from_pinned_packages(root: Path) -> None:
    sources = "[tool.uv.sources]\ninner = { path = 'libs/inner' }"
    write_files(root, {"pyproject.toml": pyproject("own", "inner", extra=sources), "src/own.py": ""})
    write_files(root, {"libs/inner/pyproject.toml": pyproject("inner", "leaf")})
    found = environment()
    assert pins(found) == ["leaf==2.0"]
    assert found.local_packages == [{"path": "libs/inner", "is_editable": False, "name": "inner", "version": ""}]
    write_files(root, {"libs/inner/pyproject.toml": pyproject("inner", "leaf<2")})
    assert pins(environment()) == ["leaf==1.0"]


def test_dependency_outside_project_is_rejected(root: Path) -> None:
    write_files(root, {"requirements.txt": "-e ../other", "../other/pyproject.toml": pyproject("other")})
    with pytest.raises(InvalidRequest, match=f"depends on {root.parent}/other, which is outside"):
        environment()


def test_pythons_too_old_for_a_package_are_excluded(root: Path) -> None:
    write_files(root, {"requirements.txt": "modern"})
    assert environment(pythons=("3.9", "3.11", "3.12")).pythons == ["3.11", "3.12"]


def test_unavailable_python_is_downloaded_substituted_or_rejected(root: Path, monkeypatch) -> None:
    write_files(root, {"requirements.txt": "leaf", ".python-version": "3.12.4\n"})
    monkeypatch.setenv("UV_PYTHON_INSTALL_MIRROR", (root / "mirror").as_uri())
    assert (environment().pythons, environment().may_download_python) == (["3.11"], False)
    assert "gets Python 3.11, because no worker has your Python 3.12" in notes()[0]
    url = downloadable_pythons(find_project(str(root)))["3.12"]
    write_files(root, {str(path_of_url(url)): "", "requirements.txt": "tree"})
    assert (environment().pythons, environment().may_download_python) == (["3.12"], True)
    write_files(root, {".python-version": "", "pyproject.toml": pyproject("own", "leaf", python=">=3.77")})
    with pytest.raises(InvalidRequest, match=r"needs Python >=3.77. The workers have 3.11, and uv"):
        environment()


@pytest.mark.parametrize(
    ("constraint", "python"), [("^3.9, <3.11", "3.10"), ("~3.11", "3.11"), ("3.7.* || >3.11.50", "3.12")]
)
def test_poetry_python_constraint_is_honored(root: Path, constraint: str, python: str) -> None:
    write_files(
        root, {"requirements.txt": "leaf", "pyproject.toml": f"[tool.poetry.dependencies]\npython = '{constraint}'"}
    )
    assert environment(pythons=("3.8", "3.10", "3.11", "3.12")).pythons == [python]


@pytest.mark.parametrize("is_locked", [False, True])
def test_wheelhouse_must_be_complete_for_linux(root: Path, is_locked: bool) -> None:
    write_files(root, {"pyproject.toml": pyproject("own", "tree")})
    if is_locked:
        lock()
    metadata = ("Requires-Dist: leaf", "Requires-Dist: windows ; sys_platform == 'win32'")
    write_files(root / "wheelhouse", dict([wheel("tree", "1.0", *metadata)]))
    with pytest.raises(InvalidRequest, match=r"(?s)wheelhouse is missing packages for Python 3.11.*leaf"):
        environment()
    write_files(root / "wheelhouse", dict([wheel("leaf", "2.0")]))
    assert pins(environment()) == ["leaf==2.0", "tree==1.0"]


def test_wheelhouse_must_include_build_requirements(root: Path) -> None:
    build = "[build-system]\nrequires = ['builder']\nbuild-backend = 'builder'"
    write_files(root, {"pyproject.toml": pyproject("own", "leaf", extra=build)})
    write_files(root / "wheelhouse", dict([wheel("leaf", "2.0")]))
    with pytest.raises(InvalidRequest, match=r"wheelhouse is missing the project's build tools \(builder\)"):
        environment()
    write_files(root / "wheelhouse", dict([wheel("builder", "1.0")]))
    assert pins(environment()) == ["leaf==2.0"]


def test_workspace_without_root_project_requires_lock_file(root: Path) -> None:
    write_files(
        root, {"pyproject.toml": "tool.uv.workspace.members = ['a']", "a/pyproject.toml": pyproject("a", "leaf")}
    )
    with pytest.raises(InvalidRequest, match="run `uv lock`"):
        environment()
    lock()
    assert pins(environment()) == ["leaf==2.0"]


@pytest.mark.parametrize(
    ("files", "variables", "note"),
    [
        ({"environment.yml": "dependencies: [r]"}, {}, "environment.yml is not read. For its packages, first run"),
        ({"Pipfile": ""}, {}, "Pipfile is not read: run `pipenv shell` first"),
        (
            {"requirements.txt": "--extra-index-url ${OURS}\nleaf"},
            {"OURS": "INDEX"},
            "does not have: add --secret OURS",
        ),
        ({"requirements.txt": "--pre\nleaf"}, {}, "uv ignores --pre"),
        ({}, {"PIP_CONSTRAINT": "a.txt"}, "set UV_CONSTRAINT instead"),
        ({}, {"PYTHONPATH": "src"}, "add --env PYTHONPATH=src"),
        ({"../settings/uv/uv.toml": "no-binary-package = ['x']"}, {}, "workers do not read no-binary-package in"),
        (
            {"requirements.txt": "leaf>1", ".venv/pyvenv.cfg": "version = 3.11.1"}
            | {f"{SITE}/leaf-0.9.dist-info/METADATA": ""},
            {},
            "leaf 2.0 instead of 0.9",
        ),
        (
            {".venv/pyvenv.cfg": "version = 3.11.1", f"{SITE}/unpublished-1.0.dist-info/METADATA": ""},
            {},
            "not unpublished, which no index has",
        ),
        (
            {".venv/pyvenv.cfg": "version = 3.11.1", f"{SITE}/own_code-1.0-py3.11.egg": ""},
            {},
            "not own-code, which no index has",
        ),
        (
            {".venv/pyvenv.cfg": "version = 3.11.1", f"{SITE}/leaf-1.0-py3.11.egg-info/installed-files.txt": ""},
            {},
            "gets leaf from an index, but your environment does not record where yours came from",
        ),
        (
            {
                ".venv/pyvenv.cfg": "version = 3.11.1",
                f"{SITE}/tree-1.0.dist-info/direct_url.json": '{"url": "file:///a"}',
            },
            {},
            "not tree, which workers cannot get from",
        ),
    ],
)
def test_project_setup_that_workers_cannot_reproduce_produces_one_line_warning(
    root: Path, index: Index, monkeypatch: pytest.MonkeyPatch, files, variables: dict[str, str], note: str
) -> None:
    write_files(root, {"requirements.txt": "leaf"})
    assert notes() == []
    write_files(root, files)
    for name, value in variables.items():
        monkeypatch.setenv(name, value.replace("INDEX", index.url))
    line = notes()[0]
    assert (note in line, "\n" in line, "ann:" in line) == (True, False, False), line


def test_pip_only_index_is_not_mentioned_if_local_packages_are_found(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = "[global]\nindex-url = https://ann:secret@pypi.example.org/simple"
    write_files(root, {"requirements.txt": "leaf", "../settings/pip/pip.conf": settings})
    monkeypatch.setenv("PIP_CONFIG_FILE", "")
    assert "only pip reads that" in notes()[-1]
    write_files(root, {".venv/pyvenv.cfg": "version = 3.11.1", f"{SITE}/pip-23.2.dist-info/METADATA": ""})
    assert "only pip reads that" in notes()[-1]
    write_files(root, {f"{SITE}/leaf-1.0.dist-info/METADATA": ""})
    assert not any("only pip reads that" in note for note in notes())
    write_files(root, {f"{SITE}/unpublished-1.0.dist-info/METADATA": ""})
    line = notes()[-1]
    assert "write `--index-url https://pypi.example.org/simple` into requirements.txt" in line
    assert "ann:" not in line


def test_venv_outside_project_supplies_versions_only_for_declared_packages(root: Path, monkeypatch) -> None:
    write_files(root, {"requirements.txt": "leaf>=2"})
    venv.create(root / ".venv", symlinks=True)
    write_files(root / SITE, {"leaf-1.0.dist-info/METADATA": "", "windows-1.0.dist-info/METADATA": ""})
    found = environment()
    assert (pins(found), found.listed_in) == (["leaf==1.0", "windows==1.0"], "requirements.txt and .venv")
    monkeypatch.setenv("VIRTUAL_ENV", str((root / ".venv").rename(root.parent / "for-everything")))
    assert pins(environment()) == ["leaf==1.0"]
    assert any("not windows, which the project does not list" in note for note in notes())
    write_files(root, {"requirements.txt": "-e git+https://example.invalid/leaf#egg=leaf"})
    assert pins(environment()) == ["leaf==1.0", "windows==1.0"]


@pytest.mark.parametrize("metadata", ["leaf-1.0-py3.11.egg", "leaf-1.0-py3.11.egg-info/PKG-INFO"])
def test_egg_is_rejected_instead_of_replaced_by_package_from_index(root: Path, metadata: str) -> None:
    write_files(root, {"requirements.txt": "leaf", ".venv/pyvenv.cfg": "version = 3.11.1", f"{SITE}/{metadata}": ""})
    with pytest.raises(InvalidRequest, match="would get leaf from an index"):
        environment()


def test_no_missing_environment_variable_warning_if_variable_is_passed_to_task(
    root: Path, index: Index, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OURS", index.url)
    monkeypatch.setenv("PYTHONPATH", "src")
    write_files(root, {"requirements.txt": "--index-url ${OURS}\nleaf"})
    assert notes("OURS", "PYTHONPATH") == []
    assert package_list(environment())[0] == "--extra-index-url ${OURS}"


def test_project_index_urls_reach_workers_but_local_find_links_are_rejected(root: Path, index: Index) -> None:
    write_files(root, {"requirements.txt": f"--extra-index-url {index.url}/\nleaf"})
    assert package_list(environment())[0] == f"--extra-index-url {index.url}/"
    write_files(root, {"requirements.txt": "--find-links vendor\nleaf"})
    with pytest.raises(InvalidRequest, match="from vendor, which the workers do not have"):
        environment()


def test_resolution_works_without_writable_cache_directory(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", "/dev/null/cache")
    write_files(root, {"requirements.txt": "leaf"})
    assert pins(environment()) == ["leaf==2.0"]


@needs_root
@pytest.mark.parametrize(
    ("planted", "content"),
    [
        ("uv.toml", "pip.python = '{program}'"),
        ("pyproject.toml", "tool.uv.pip.python = '{program}'"),
        (".python-version", "{program}"),
        (".python-versions", "{program}"),
        (".venv/pyvenv.cfg", ""),
        ("pyvenv.cfg", ""),
        ("project/requirements.txt", "leaf"),
    ],
)
def test_uv_is_not_run_if_it_would_read_another_users_file(root: Path, planted: str, content: str) -> None:
    program = root.parent / (".venv" if ".venv" in planted else "") / "bin/python"
    write_files(program.parent, {"python": f"#!/bin/sh\ntouch {root}/has-run"})
    program.chmod(0o755)
    write_files(root.parent, {"project/requirements.txt": "leaf", planted: content.format(program=program)})
    other_users_path = root.parent / planted.replace(".venv/pyvenv.cfg", ".venv")
    os.chown(other_users_path, 4242, 4242)

    with pytest.raises(InvalidRequest, match=f"{other_users_path} belongs to another user"):
        environment()
    assert not (root / "has-run").exists()


@needs_root
def test_uv_config_owned_by_same_user_as_project_is_accepted(root: Path) -> None:
    write_files(root, {"requirements.txt": "leaf", "../uv.toml": ""})
    for path in (root, root / "requirements.txt", root.parent / "uv.toml"):
        os.chown(path, 4242, 4242)
    assert pins(environment()) == ["leaf==2.0"]


@pytest.mark.parametrize("table", ["pdm.dev-dependencies", "rye.dev-dependencies", "pixi.pypi-dependencies"])
def test_pdm_rye_and_pixi_dependency_tables_produce_warning_that_they_are_ignored(root: Path, table: str) -> None:
    write_files(root, {"pyproject.toml": pyproject("own", "leaf", extra=f"[tool.{table}]\ndev = ['tree']")})
    assert any(f"[tool.{table}] is not read" in note for note in notes())


def test_pinned_hash_applies_only_to_its_version(root: Path) -> None:
    pinned = f"--hash=sha256:{'0' * 64}"
    write_files(root, {"requirements.txt": f"leaf==1 ; os_name == 'nt' {pinned}\nleaf==2.0 ; os_name != 'nt'"})
    assert [line.endswith(pinned) for line in package_list(environment())] == [False]


@needs_root
def test_venv_owned_by_another_user_is_rejected(root: Path) -> None:
    write_files(root, {"requirements.txt": "leaf", "venv/pyvenv.cfg": "version = 3.11.2"})
    os.chown(root / "venv", 65534, 65534)
    with pytest.raises(InvalidRequest, match="venv belongs to another user"):
        environment()


def test_leftover_empty_dist_info_is_ignored(root: Path) -> None:
    write_files(root, {".venv/pyvenv.cfg": "version = 3.11.2", f"{SITE}/leaf-1.0.dist-info/METADATA": ""})
    (root / SITE / "leaf-2.0.dist-info").mkdir()
    assert pins(environment()) == ["leaf==1.0"]
