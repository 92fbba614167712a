"""Runs the fixes suggested by project warnings and errors in a real shell, and checks that they work."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.advice import Case, assert_advice_fixes, bash_at
from tests.support.cluster import Cluster
from tests.support.package_index import Index, installed_wheels, pyproject, running_index

# A warning is shown only once, so each command line first deletes the cache that tracks this.
FUNCTIONS = """
rm -rf "$XDG_CACHE_HOME/taskd"
run() { taskd run --project "$@"; }
imports() { run "${@:2}" python -c "import $1"; }
"""
ONLY_PIP = "export PIP_EXTRA_INDEX_URL=$OTHER_INDEX; "
DOWNLOAD = "pip download -q --disable-pip-version-check -i $UV_DEFAULT_INDEX "
LISTED = "echo advised >requirements.txt; "
CASES = {
    "a module without a project": Case(
        LISTED + "taskd run python -c 'import advised'",
        r"packages, add (--\w+)",
        "taskd run ADVICE python -c 'import advised'",
    ),
    "project without requirements file": Case(
        "imports advised", r"list its packages in ([\w.]+)", "echo advised >ADVICE; imports advised"
    ),
    "uv run with options": Case(
        LISTED + "run uv run -q python -c 'import advised'", "omit `uv run`", "imports advised"
    ),
    "home directory as project": Case(
        "rmdir .git; mkdir own; HOME=$PWD run true",
        "change to the directory of your project",
        "HOME=$PWD; cd own; run true",
    ),
    "a workspace without a lock": Case(
        'mkdir a; echo "$PYPROJECT" >a/pyproject.toml; echo \'tool.uv.workspace.members = ["a"]\' >pyproject.toml; '
        "run true",
        "run `(.*)`",
        "ADVICE && run true",
    ),
    "uv pip.target setting": Case(
        LISTED + """echo 'pip.target = "d"' >uv.toml; run true""",
        r"`(pip\.\S+)` in .* remove the setting",
        "sed -i /ADVICE/d uv.toml; imports advised",
    ),
    "dependency outside project": Case(
        'mkdir ../own; echo "$PYPROJECT" >../own/pyproject.toml; touch ../own/own.py; '
        "echo ../own >requirements.txt; run true",
        "move it into the project",
        "mv ../own lib; echo ./lib >requirements.txt; imports own",
    ),
    "only a setup.py": Case(
        'echo \'import setuptools; setuptools.setup(name="own", install_requires=["advised"])\' >setup.py; run true',
        "the line `(.*)` into requirements.txt",
        "echo 'ADVICE' >requirements.txt; imports advised",
    ),
    "PIP_CONSTRAINT set": Case(
        LISTED + "echo 'advised<2' >c; PIP_CONSTRAINT=c run true",
        r"set (\w+) instead",
        """ADVICE=c imports 'importlib.metadata as m; assert m.version("advised") == "1.0"'""",
    ),
    "UV_ENV_FILE set": Case(
        "echo A=7 >e; UV_ENV_FILE=e run true", r"to the task with (\S+)", "run ADVICE $(<e) printenv A"
    ),
    "pth file in venv": Case(
        "mkdir src; touch src/own.py; uv venv; echo $PWD/src >$(echo .venv/lib/*/site-packages)/own.pth; imports own",
        "add (--env .*)",
        "imports own ADVICE 2>/dev/null",
    ),
    "PDM dependency table": Case(
        r"""printf '%s\n[tool.pdm.dev-dependencies]\na = ["advised"]' "$PYPROJECT" >pyproject.toml; run true""",
        r"packages in (\S+) under `dev`",
        r"""printf '%s\nADVICE\ndev = ["advised"]' "$PYPROJECT" >pyproject.toml; imports advised""",
    ),
    "an option that uv ignores": Case(
        LISTED + "echo --pre >>requirements.txt; run true",
        r"ignores (\S+) .* remove it",
        "sed -i /ADVICE/d requirements.txt; imports advised",
    ),
    "uv.toml outside project": Case(
        LISTED + "echo 'no-build = true' >../uv.toml; run true",
        "move it to (.*)",
        "mv ../uv.toml ADVICE; imports advised",
    ),
    "pip-only index": Case(
        ONLY_PIP + "echo elsewhere >requirements.txt; run true",
        "write `(.*)` into requirements.txt",
        ONLY_PIP + r"printf 'elsewhere\nADVICE' >requirements.txt; imports elsewhere",
    ),
    "pip-only index with pyproject.toml": Case(
        ONLY_PIP + """sed 's/= .]/= ["elsewhere"]/' <<<"$PYPROJECT" >pyproject.toml; run true""",
        r"add it to (\S+) of",
        ONLY_PIP + r"""printf 'ADVICE\nurl = "%s"' $OTHER_INDEX >>pyproject.toml; imports elsewhere""",
    ),
    "PIP_FIND_LINKS set": Case(
        "echo elsewhere >requirements.txt; PIP_FIND_LINKS=/wheels run true",
        r"its directory (\S+)",
        DOWNLOAD + "-i $OTHER_INDEX -d ADVICE elsewhere; PIP_FIND_LINKS=/wheels imports elsewhere",
    ),
    "find-links outside project": Case(
        LISTED + "mkdir ../w; echo --find-links ../w >>requirements.txt; run true",
        r"the directory (\S+) of the project",
        DOWNLOAD + "-d ADVICE advised; imports advised",
    ),
    "wheel missing from wheelhouse": Case(
        LISTED + DOWNLOAD + "-d wheelhouse other; run true",
        "with `pip download`",
        DOWNLOAD + "-d wheelhouse advised; imports advised",
    ),
    "a Python that no worker has": Case(
        """sed 's/3.9/3.99/; s/= .]/= ["advised"]/' <<<"$PYPROJECT" >pyproject.toml; run true""",
        r"The workers have (?:Python )?([\d.]+).* change what the project requires",
        "sed -i s/3.99/ADVICE/ pyproject.toml; imports advised",
    ),
    "missing hashes": Case(
        LISTED + "echo --require-hashes >>requirements.txt; run true",
        "example with `(.*)`",
        "ADVICE requirements.txt >hashed && echo --require-hashes | cat - hashed >requirements.txt && imports advised",
    ),
    "results above working directory": Case(
        "mkdir d; cd d; run --shell 'echo | tee a ../b'; taskd fetch last .",
        "above `.`: add (.*)",
        "cd d; taskd fetch last . ADVICE && ls ../b",
    ),
}


@pytest.fixture(scope="module")
def other_index(index: Index) -> Iterator[Index]:
    """Populate the default index, and start a second one with a package that only it has."""
    for name, version in (("advised", "1.0"), ("advised", "2.0"), ("other", "1.0")):
        index.add(name, version)
    index.wheels |= installed_wheels("setuptools")
    with running_index() as other:
        other.add("elsewhere", "1.0")
        yield other


@pytest.mark.parametrize("name", CASES)
def test_fix_suggested_by_each_project_error_or_warning_works(
    lab: Cluster, root: Path, other_index: Index, name: str
) -> None:
    bash = bash_at(lab, root, PYPROJECT=pyproject("own"), OTHER_INDEX=other_index.url)
    assert_advice_fixes(CASES[name], lambda line: bash(FUNCTIONS + line))
