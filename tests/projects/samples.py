"""Small sample projects for test_manual_parity.py. PRIVATE in a file is a placeholder for the URL of a second index."""

from typing import NamedTuple

from tests.support.package_index import pyproject, source_archive, source_files, wheel

Files = dict[str, str | bytes]

# Prints all installed versions, and the VERSION and location of each module given as an argument.
OBSERVER = """
import importlib, importlib.metadata, os, pathlib, sys, sysconfig
def main():
    print(sorted({(it.name, it.version) for it in importlib.metadata.distributions()}))
    root = next(path for path in [pathlib.Path.cwd(), *pathlib.Path.cwd().parents] if (path / "ROOT").exists())
    places = {"site-packages": sysconfig.get_path("purelib"), "stdlib": sysconfig.get_path("stdlib"), "project": root}
    for name in sys.argv[1:]:
        try:
            module = importlib.import_module(name)
        except ImportError as error:
            print(name, "is missing:", error.name)
            continue
        path = pathlib.Path(module.__file__ or list(module.__path__)[0])
        origins = [f"{kind}/{path.relative_to(top)}" for kind, top in places.items() if path.is_relative_to(top)]
        print(name, getattr(module, "VERSION", ""), origins[0])
    print(os.getenv("PYTHONPATH"))
if __name__ == "__main__":
    main()
"""
EXTENSION = """#include <Python.h>
static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, "fast"};
PyMODINIT_FUNC PyInit_fast(void) {
    PyObject *made = PyModule_Create(&module);
    PyModule_AddStringConstant(made, "VERSION", "compiled");
    return made;
}
"""
OWN = "VERSION = 'own'\n"


class Sample(NamedTuple):
    files: Files
    modules: str  # the modules to import
    expected: str  # substring of the manual run's output; confirms that the sample tests what its name says
    install: str = ""  # arguments to `pip install` for the manual run; if empty, `uv run` is used
    command: str = "python tools/observe.py"
    directory: str = ""  # working directory of the command
    rejection: str = ""  # substring of taskd's error, if it rejects the project
    is_listed: bool = True  # False if taskd needs the environment or lock file of the manual run


def backend(name: str, *requires: str) -> str:
    return f"[build-system]\nrequires = {list(requires)}\nbuild-backend = '{name}'\n"


SETUPTOOLS = backend("setuptools.build_meta", "setuptools")
HATCHLING = backend("hatchling.build", "hatchling")
FLIT = backend("flit_core.buildapi", "flit_core")
POETRY = backend("poetry.core.masonry.api", "poetry-core")
PDM = backend("pdm.backend", "pdm-backend")
UV_BUILD = backend("uv_build", "uv_build")
SRC: Files = {"src/own/__init__.py": OWN}
FLAT: Files = {"own/__init__.py": OWN}
SCRIPTS: Files = {"src/own/__init__.py": OBSERVER}
LISTED = "-r requirements.txt"
SETUP_EXTENSION = "from setuptools import *\nsetup(name='fast', ext_modules=[Extension('fast', ['fast.c'])])"
INDEX = "[[tool.uv.index]]\nname = 'private'\nurl = 'PRIVATE'\n"
FROM_PRIVATE = "explicit = true\n[tool.uv.sources]\ntwin = { index = 'private' }\n"
WORKSPACE = "[tool.uv.workspace]\nmembers = ['libs/*']\n[tool.uv.sources]\ninner = { workspace = true }\n"
INNER: Files = {"libs/inner/pyproject.toml": pyproject("inner", "beta", extra=FLIT), "libs/inner/inner.py": OWN}


def uv(extra_toml: str, files: Files, modules: str, expected: str, *dependencies: str) -> Sample:
    return Sample(
        {"pyproject.toml": pyproject("own", *dependencies or ["alpha"], extra=extra_toml), **files}, modules, expected
    )


def pip(lines: str, files: Files, modules: str, expected: str) -> Sample:
    return Sample({"requirements.txt": lines, **files}, modules, expected, LISTED)


def from_git(extra_toml: str, files: Files = SRC, *, is_pip: bool = False) -> Sample:
    """Return a sample whose version comes from git. Every sample's repository has the tag v3.4."""
    table = f"[project]\nname = 'own'\ndynamic = ['version']\ndependencies = ['alpha']\n{extra_toml}"
    return Sample({"pyproject.toml": table, **files}, "own own._version", "('own', '3.4')", "-e ." if is_pip else "")


def under_directory(directory: str, files: dict[str, str]) -> Files:
    return {f"{directory}/{name}": content for name, content in files.items()}


def script(header: str) -> Files:
    return {"main.py": "".join(f"# {line}\n" for line in ["/// script", *header.splitlines(), "///"]) + OBSERVER}


BACKENDS = {
    "hatchling": uv(HATCHLING, SRC, "own alpha", "own own project/src/own"),
    "hatchling-lib": uv(
        f"{HATCHLING}[tool.hatch.build.targets.wheel]\npackages = ['lib/p']", {"lib/p/__init__.py": OWN}, "p", "lib/p"
    ),
    "setuptools-src": uv(SETUPTOOLS, SRC, "own", "project/src/own"),
    "setuptools-flat": uv(SETUPTOOLS, {**FLAT, "stray.py": ""}, "own stray", "stray is missing"),
    "setuptools-namespace": uv(SETUPTOOLS, {"src/space/a.py": OWN}, "space.a", "project/src/space/a.py"),
    "flit": uv(FLIT, FLAT, "own", "project/own"),
    "pdm": uv(PDM, SRC, "own", "project/src/own"),
    "uv-build": uv(UV_BUILD, SRC, "own", "project/src/own"),
    "poetry": uv(POETRY, SRC, "own", "project/src/own"),
    "poetry-1": Sample(
        {
            "pyproject.toml": f"{POETRY}[tool.poetry]\nname = 'own'\nversion = '2'\nscripts.observe = 'own:main'\n"
            "[tool.poetry.dependencies]\npython = '^3.9'\nalpha = '<2'",
            **SCRIPTS,
        },
        "own alpha",
        "alpha 1.0",
        install="-e .",
        command="observe",
    ),
    "setup-py": pip(
        "-e .",
        {
            "setup.py": "from setuptools import setup\nsetup(name='own', version='7', install_requires=['beta'], "
            "package_dir={'p': 'code'}, packages=['p'], entry_points={'console_scripts': ['observe = p:main']})",
            "code/__init__.py": OBSERVER,
        },
        "p beta",
        "project/code/__init__.py",
    )._replace(command="observe"),
    "setup-py-not-listed": pip(
        "alpha",
        {"setup.py": "from setuptools import setup\nsetup(name='own', packages=['own'])", **FLAT},
        "own",
        "project/own",
    )._replace(install=f"{LISTED} -e .", is_listed=False),
    "no-backend": uv("", {**SRC, "top.py": ""}, "own top", "own is missing"),
    "not-a-package": uv(f"{HATCHLING}[tool.uv]\npackage = false", SRC, "own", "own is missing"),
    "package-without-backend": uv("[tool.uv]\npackage = true", SRC, "own", "project/src/own"),
    "backend-but-requirements": pip("alpha", {"pyproject.toml": pyproject("own", extra=FLIT), **SRC}, "own", "missing"),
    "command": uv(f"scripts.observe = 'own:main'\n{HATCHLING}", SCRIPTS, "own", "own")._replace(command="observe"),
}

VERSIONS_FROM_GIT = {
    "setuptools-scm": from_git(
        backend("setuptools.build_meta", "setuptools", "setuptools-scm")
        + "[tool.setuptools_scm]\nversion_file = 'src/own/_version.py'"
    ),
    "hatch-vcs": from_git(
        backend("hatchling.build", "hatchling", "hatch-vcs") + "[tool.hatch.version]\nsource = 'vcs'"
    ),
    "pdm-scm": from_git(f"{PDM}[tool.pdm.version]\nsource = 'scm'", is_pip=True),
}

EXTENSIONS = {
    "own-extension": uv(
        SETUPTOOLS + "[tool.setuptools]\npackages = []",
        {"setup.py": SETUP_EXTENSION, "fast.c": EXTENSION},
        "fast",
        "fast compiled project/fast.",
    ),
    "extension-in-a-path": pip(
        "./native",
        under_directory("native", {"setup.py": SETUP_EXTENSION, "fast.c": EXTENSION}),
        "fast",
        "compiled site-packages",
    ),
}

DEPENDENCIES = {
    "requirements": pip(
        "-r a/more.txt\nbeta", {"a/more.txt": "-c less.txt\nalpha", "a/less.txt": "alpha<2"}, "", "1.0"
    ),
    "installed-but-not-listed": pip("alpha", {}, "beta", "beta 1.0")._replace(
        install=f"{LISTED} beta", is_listed=False
    ),
    "list-in-a-subdirectory": Sample(
        {"a/requirements.txt": "alpha<2"}, "alpha", "alpha 1.0", "-r a/requirements.txt", is_listed=False
    ),
    "extra-installed-by-hand": uv(f"optional-dependencies.gpu = ['beta']\n{FLIT}", SRC, "beta", "beta 1.0")._replace(
        install="-e .[gpu]", is_listed=False
    ),
    "nothing": pip("", {}, "alpha", "alpha is missing"),
    "marker": pip("alpha ; sys_platform == 'win32'\nbeta", {}, "alpha beta", "alpha is missing"),
    "extra-is-left-out": uv("optional-dependencies.gpu = ['beta']", {}, "beta", "beta is missing"),
    "extra-by-a-group": uv(
        f"optional-dependencies.gpu = ['beta']\n[dependency-groups]\ndev = ['own[gpu]']\n{FLIT}",
        SRC,
        "beta",
        "beta 1.0",
    ),
    "extra-in-requirements": pip(
        "-e .[gpu]",
        {"pyproject.toml": pyproject("own", extra=f"optional-dependencies.gpu = ['beta']\n{FLIT}"), **SRC},
        "own beta",
        "beta 1.0",
    ),
    "default-groups": uv(
        "[dependency-groups]\ndev = ['twin']\ntrain = ['beta']\n[tool.uv]\ndefault-groups = ['train']",
        {},
        "beta twin",
        "twin is missing",
    ),
    "old-dev-dependencies": uv("[tool.uv]\ndev-dependencies = ['beta']", {}, "beta", "beta 1.0"),
    "override": uv("[tool.uv]\noverride-dependencies = ['alpha>=2']", {}, "alpha", "alpha 2.0", "strict"),
    "constraint": uv("[tool.uv]\nconstraint-dependencies = ['alpha<2']", {}, "alpha", "alpha 1.0"),
    "workspace": uv(WORKSPACE + FLIT, {**SRC, **INNER}, "own inner beta", "project/libs/inner", "inner"),
    "workspace-member": uv(WORKSPACE + FLIT, {**SRC, **INNER}, "own inner", "own is missing", "inner")._replace(
        directory="libs/inner", command="python ../../tools/observe.py"
    ),
    "workspace-without-project": Sample(
        {"pyproject.toml": "[tool.uv.workspace]\nmembers = ['libs/*']", **INNER},
        "inner",
        "project/libs/inner",
        is_listed=False,
    ),
    "groups-without-project": Sample(
        {"pyproject.toml": "dependency-groups.dev = ['beta']"}, "beta", "beta 1.0", is_listed=False
    ),
    "path-of-a-script": Sample(
        {**script("dependencies = ['inner']\n[tool.uv.sources]\ninner.path = 'libs/inner'"), **INNER},
        "inner",
        "site-packages/inner.py",
        command="main.py",
    ),
    "path": uv("[tool.uv.sources]\ninner.path = 'libs/inner'", INNER, "inner", "site-packages/inner.py", "inner"),
    "editable-path": uv(
        "[tool.uv.sources]\ninner = { path = 'libs/inner', editable = true }", INNER, "inner", "project/libs", "inner"
    ),
    "ignored-path": pip("-e libs/inner", {**INNER, ".gitignore": "libs\n.venv"}, "inner", "project/libs/inner"),
    "path-with-spaces": pip("./a b/é", under_directory("a b/é", source_files("odd", "'built'")), "odd", "odd built"),
    "path-outside": pip("../outside", under_directory("../outside", source_files("far", "1")), "far", "far 1")._replace(
        rejection="which is outside of"
    ),
    "wheel-file": pip("./kept-1.0-py3-none-any.whl", dict([wheel("kept", "1.0")]), "kept", "kept 1.0"),
    "source-file": pip("./kept-1.0.tar.gz", dict([source_archive("kept", "'built'")]), "kept", "kept built"),
    "script": Sample(
        {**script("dependencies = ['beta']"), "pyproject.toml": pyproject("own", "alpha", extra=FLIT), **SRC},
        "alpha beta own",
        "own is missing",
        command="main.py",
    ),
}

BUILD_SETTINGS = {
    "extra-build-dependencies": uv(
        "[tool.uv.extra-build-dependencies]\nscatter = ['alpha']", {}, "scatter", "scatter 2.0", "scatter"
    ),
    "no-build-isolation": uv(
        "[tool.uv]\nno-build-isolation-package = ['scatter']", {}, "scatter", "scatter 1.0", "scatter", "alpha<2"
    ),
    "build-matches-runtime": uv(
        "[tool.uv.sources]\nnear.path = 'near'\n"
        "[tool.uv.extra-build-dependencies]\nnear = [{ requirement = 'alpha', match-runtime = true }]",
        under_directory("near", source_files("near", "__import__('alpha').VERSION")),
        "near",
        "near 1.0",
        "near",
        "alpha<2",
    ),
    "settings-for-a-setup-py": uv(
        "[tool.uv]\nsources.near.path = 'near'\nextra-build-dependencies.near = ['alpha']",
        {"near/setup.py": "import alpha, setuptools; setuptools.setup(name='near')", "near/near.py": OWN},
        "near",
        "near own",
        "near",
    )._replace(is_listed=False),
    "symbolic-links": uv(
        f"{FLIT}[tool.uv]\nlink-mode = 'symlink'\npip.require-hashes = true", SRC, "own alpha", "own own"
    ),
    "other-target": uv("[tool.uv.pip]\ntarget = 'vendor'", {}, "alpha", "alpha 2.0")._replace(rejection="`pip.target`"),
    "extra-build-variables": uv(
        "[tool.uv.extra-build-variables]\nsolver.WITH_GPU = 'yes'", {}, "solver", "solver yes", "solver"
    ),
    "uv-toml": uv("", {"uv.toml": "config-settings.mode = 'quick'"}, "solver", "solver quick", "solver"),
    "no-binary": pip("--no-binary storage\nstorage", {}, "storage", "storage built"),
    "no-binary-package": uv("[tool.uv]\nno-binary-package = ['storage']", {}, "storage", "storage built", "storage"),
}

INDEXES = {
    "extra-index-url": pip("--extra-index-url PRIVATE\nsecret\nalpha", {}, "secret alpha", "alpha 2.0"),
    "index-url": pip("-i PRIVATE\ntwin", {}, "twin", "twin private"),
    "index-url-for-a-build": pip(
        "-i PRIVATE\n./near",
        under_directory("near", source_files("near", "__import__('alpha').VERSION", "alpha")),
        "near",
        "near 1.5",
    ),
    "find-links": pip("-f PRIVATE/secret/\nsecret", {}, "secret", "secret 1.0"),
    "find-links-directory": pip(
        "-f vendor\nkept", {f"vendor/{name}": it for name, it in [wheel("kept", "1.0")]}, "", "kept"
    )._replace(rejection="wheelhouse/"),
    "index": uv(INDEX, {}, "twin alpha", "alpha 1.5", "twin", "alpha"),
    "explicit-index": uv(INDEX + FROM_PRIVATE, {}, "twin alpha", "twin private", "twin", "alpha==1.0"),
    "index-in-uv-toml": uv("", {"uv.toml": "[[index]]\nurl = 'PRIVATE'"}, "secret", "secret 1.0", "secret"),
    "index-of-a-member": uv(
        WORKSPACE,
        {**INNER, "libs/inner/pyproject.toml": pyproject("inner", "twin", extra=FLIT + INDEX + FROM_PRIVATE)},
        "twin",
        "twin private",
        "inner",
    ),
    "index-of-a-script": Sample(script(f"dependencies = ['twin']\n{INDEX}"), "twin", "private", command="main.py"),
    "explicit-index-of-a-script": Sample(
        script(f"dependencies = ['twin', 'alpha']\n{INDEX}{FROM_PRIVATE}"), "twin alpha", "alpha 2.0", command="main.py"
    ),
}

COLLISIONS = {
    "src-is-a-package": uv(
        "",
        dict.fromkeys(["src/__init__.py", "src/alpha/__init__.py", "src/logging.py"], OWN),
        "alpha logging",
        "stdlib",
    ),
    "module-in-the-root": pip("alpha", {"alpha.py": OWN, "colorsys.py": OWN}, "alpha colorsys", "alpha 2.0"),
    "module-beside-the-script": pip("alpha", {"tools/alpha.py": OWN}, "alpha", "alpha own"),
    "installed-src-has-a-dependencys-name": uv(SETUPTOOLS, {**SRC, "src/alpha/__init__.py": OWN}, "alpha", "alpha 2.0"),
    "own-name-is-on-the-index": Sample(
        {"pyproject.toml": pyproject("alpha", "strict", extra=FLIT), "alpha.py": OWN}, "alpha", "alpha own"
    ),
}


def in_subdirectory(sample: Sample, other_files: Files | None = None) -> Sample:
    """Move a sample into the `code` subdirectory of a repository that also contains `other_files`."""
    files = {f"code/{name}": content for name, content in sample.files.items()}
    return sample._replace(
        files=files | (other_files or {}),
        directory=f"code/{sample.directory}",
        command=sample.command.replace("python ", "python ../"),
        expected=sample.expected.replace("project/", "project/code/"),
    )


QUICK: Files = {"uv.toml": "config-settings.mode = 'quick'"}
SIBLING = "[tool.uv.sources]\ninner = { path = '../libs/inner', editable = true }"
SUBDIRECTORIES = {
    "below-workspace": in_subdirectory(DEPENDENCIES["workspace"]),
    "below-workspace-member": in_subdirectory(DEPENDENCIES["workspace-member"]),
    "below-own-settings": in_subdirectory(BUILD_SETTINGS["uv-toml"], {"uv.toml": "config-settings.mode = 'slow'"}),
    "below-settings-above": in_subdirectory(uv("", {}, "solver", "solver quick", "solver"), QUICK),
    "below-index-above": in_subdirectory(
        uv("", {}, "secret", "secret 1.0", "secret"), {"pyproject.toml": pyproject("top", "beta", extra=INDEX)}
    ),
    "below-sibling": in_subdirectory(uv(SIBLING, {}, "inner", "libs/inner", "inner"), INNER),
    "below-pip": in_subdirectory(
        pip("-e .\n-e ../libs/inner", {"pyproject.toml": pyproject("own", extra=FLIT), **SRC}, "own inner", "own own"),
        INNER,
    ),
}

SAMPLES = (
    BACKENDS | VERSIONS_FROM_GIT | EXTENSIONS | DEPENDENCIES | BUILD_SETTINGS | INDEXES | COLLISIONS | SUBDIRECTORIES
)
