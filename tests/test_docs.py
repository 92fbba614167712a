"""Checks the documentation: links resolve, commands and make targets exist, examples are valid.

The settings in docs/how-to/configuration.md are compared with the code in test_config.py.
"""

import re
import runpy
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from taskd.config.sources import Sources
from tests.e2e.terminal import steps_of
from tests.install.deploy.guide_scenarios import IN_THE_CLUSTER, ON_NEW_MACHINES, TESTED_ELSEWHERE
from tests.install.deploy.reader import GUIDES
from tests.support.markdown import _FENCE, fences

ROOT = Path(__file__).parent.parent
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")])

_LINK = re.compile(r"(?<!!)\[[^\]]*\]\(([^()\s]+)\)")
_SPAN = re.compile(r"`([^`\n]+)`")
_COMMAND = re.compile(r"(?:^|[\s;&|(])(?:\$ )?taskd((?: [a-z][a-z-]*){1,2})")
_TARGET = re.compile(r"\bmake ([a-z]+)\b")
_OPTION = re.compile(r"(?<=\s)(--[a-z][a-z-]*)")


def code_lines(text: str) -> Iterator[str]:
    """Yield each line of the shell blocks, and each inline code span."""
    for fence in fences(text):
        if fence.language in ("sh", "console", "bash"):
            yield from fence.text.replace("\\\n", " ").splitlines()
    yield from _SPAN.findall(_FENCE.sub("", text))


def anchors(text: str) -> set[str]:
    """Return the URL fragments that a document's headings define."""
    headings = re.findall(r"^#+ (.+)$", _FENCE.sub("", text), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def documents(pattern: str) -> list[Path]:
    return [path for path in DOCUMENTS if re.search(pattern, path.read_text(), re.MULTILINE)]


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.parametrize("path", DOCUMENTS, ids=name_of)
def test_links_resolve(path):
    for target in _LINK.findall(_FENCE.sub("", path.read_text())):
        if re.match(r"[a-z]+:", target):
            continue  # External links are not reachable everywhere.
        file, _, anchor = target.partition("#")
        linked = (path.parent / file).resolve() if file else path
        assert linked.is_relative_to(ROOT), f"{target} points outside the project"
        assert linked.exists(), f"{target} does not exist"
        if anchor:
            assert anchor in anchors(linked.read_text()), f"{target}: there is no such heading"


@pytest.mark.parametrize("path", documents(r"\btaskd [a-z]"), ids=name_of)
def test_documented_commands_and_options_exist(path):
    for line in code_lines(path.read_text()):
        for found in _COMMAND.finditer(line):
            argv = found[1].split()
            command, rest = resolve(argv, line[found.end(1) :])
            assert command is not None, f"`{line}`: there is no command taskd {' '.join(argv)}"
            if not isinstance(command, click.Group):
                known = {"--help", "--help-all"}
                known |= {name for option in command.params for name in (*option.opts, *option.secondary_opts)}
                for option in _OPTION.findall(" " + rest.split(" -- ")[0].split("|")[0].split("; taskd ")[0]):
                    assert option in known | {"--help", "--help-all"}, (
                        f"`{line}`: {command.name} has no option {option}"
                    )


def resolve(argv: list[str], rest: str) -> tuple[click.Command | None, str]:
    """Resolve `argv` through command groups; return the command and the rest of the line."""
    from taskd.cli.main import cli

    command: click.Command | None = cli
    context = click.Context(cli)
    for number, argument in enumerate(argv):
        if not isinstance(command, click.Group):
            return command, " ".join(argv[number:]) + rest
        command = command.get_command(context, argument)
        if command is None:
            return None, ""
    return command, rest


@pytest.mark.parametrize("path", documents(r"\bmake [a-z]"), ids=name_of)
def test_make_targets_exist(path):
    known = subprocess.run(["make", "-s", "help"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    for line in code_lines(path.read_text()):
        for target in _TARGET.findall(line):
            assert re.search(rf"^\s*make {target}\b", known, re.MULTILINE), f"`{line}`: there is no make {target}"


@pytest.mark.parametrize("path", documents(r"^```toml$"), ids=name_of)
def test_config_examples_are_valid(path, tmp_path):
    from taskd.config.settings import SETTINGS

    for fence in fences(path.read_text()):
        if fence.language == "toml" and any(section in SETTINGS for section in setting_keys(fence.text)):
            file = tmp_path / "taskd.toml"
            file.write_text(fence.text)
            sources = Sources(SETTINGS)
            sources.read_file(file, must_exist=True)
            sources.check()


@pytest.mark.parametrize("path", documents(r"^\[task\."), ids=name_of)
def test_task_file_examples_are_valid(path, tmp_path):
    from taskd.cli.task_file import read_pipeline
    from taskd.client.draft import TaskDraft

    for fence in fences(path.read_text()):
        if fence.language == "toml" and "[task." in fence.text:
            file = tmp_path / "tasks.toml"
            file.write_text(fence.text)
            assert read_pipeline(str(file), TaskDraft()).steps


def setting_keys(text: str) -> Iterator[str]:
    for section, table in tomllib.loads(text).items():
        if isinstance(table, dict):
            yield from (f"{section}.{name}" for name in table)


@pytest.mark.parametrize("path", documents(r"TASKD_[A-Z]+_"), ids=name_of)
def test_documented_config_environment_variables_exist(path):
    from taskd.config.settings import SETTINGS

    known = {"TASKD_" + key.replace(".", "_").upper() for key in SETTINGS}
    sections = "|".join(dict.fromkeys(key.partition(".")[0].upper() for key in SETTINGS))
    for variable in re.findall(rf"\bTASKD_(?:{sections})_[A-Z_]+\b", path.read_text()):
        assert variable in known, f"there is no setting for {variable}"


def test_task_environment_variables_are_documented():
    from taskd.core.tasks.spec import ArrayTask
    from taskd.protocol.messages import AttemptKey, Term
    from taskd.worker.runner.base import WorkerContext
    from taskd.worker.supervisor.shim.task_files import AttemptDirectory

    context = WorkerContext(Path("/worker"), "/taskd.sock", "00" * 16)
    task_environment = context.environment(AttemptKey(bytes(16), 1, Term(1, 2, 3), 4), ArrayTask(bytes(16), 1))
    variables = {*task_environment, *AttemptDirectory("/private").variables(), "TASKD_WORKER"}
    documented = re.findall(
        r"^\| `(TASKD_\w+)` \|", (ROOT / "docs/reference/environment-variables.md").read_text(), re.MULTILINE
    )
    assert documented == list(dict.fromkeys(documented))
    assert {*documented} == {*variables, "TASKD_INPUTS", "TASKD_PORT"}


def test_shell_blocks_in_how_to_guides_are_tested_or_explicitly_exempt():
    scenarios = IN_THE_CLUSTER | ON_NEW_MACHINES
    with_commands = {path.name for path in GUIDES.glob("*.md") if steps_of(path.read_text())}
    assert with_commands == scenarios.keys() | TESTED_ELSEWHERE.keys()
    assert all(page in (ROOT / test).read_text() for page, test in TESTED_ELSEWHERE.items())
    assert all(scenario.steps(page) for page, scenario in scenarios.items())


def test_generated_pages_are_not_stale():
    generated = runpy.run_path(str(ROOT / "docs" / "generate.py"))["generated"]()
    stale = [name_of(path) for path, text in generated.items() if path.read_text(encoding="utf-8") != text]
    assert stale == [], "run `make docs`, or `python docs/generate.py`"


def test_every_kind_of_cluster_health_problem_is_documented():
    """Covers only kinds written as string literals, which is nearly all of them."""
    sources = "".join(path.read_text() for path in (ROOT / "taskd").rglob("*.py"))
    kinds = set(re.findall(r'\bProblem\(\s*"(\w+)"', sources))
    first_cells = re.findall(r"^\| (.+?) \|", (ROOT / "docs/reference/problems.md").read_text(), re.MULTILINE)
    assert len(kinds) > 20
    assert kinds <= set(_SPAN.findall(" ".join(first_cells)))


_PYPI_INSTALL = re.compile(r"""\bpip3? install (?:-\S+ )*[\\"']*taskd""")


def test_nothing_suggests_installing_taskd_from_pypi():
    """On PyPI, `taskd` is an unrelated package and `taskd-cluster` is not published."""
    texts = [*DOCUMENTS, *ROOT.glob("config/*"), *ROOT.glob("taskd/**/*.py")]
    assert [name_of(path) for path in texts if _PYPI_INSTALL.search(path.read_text())] == []
    assert _PYPI_INSTALL.search("`pip install --upgrade taskd`")
    assert _PYPI_INSTALL.search("pip install taskd-cluster")
    assert _PYPI_INSTALL.search('pip install "taskd-cluster[futures]"')
    assert not _PYPI_INSTALL.search("pip install ./taskd_cluster-*.whl")


def test_doc_checks_cover_readme_changelog_and_other_main_pages():
    assert {"README.md", "CHANGELOG.md", "CONTRIBUTING.md", "docs/how-to/configuration.md"} <= {
        *map(name_of, DOCUMENTS)
    }


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("`taskd cluster status`", [["cluster", "status"]]),
        ("the taskd daemon; `TASKD_X=1 taskd start --role worker`", [["start"]]),
        (
            "```sh\n$ taskd run -- sh -c 'exit 7'\nsudo taskd key show --role worker | cat\n```",
            [["run"], ["key", "show"]],
        ),
        ("```python\ntaskd start\n```", []),
        ("`taskd <role>`, `systemctl stop taskd@scheduler`, `pip install taskd`", []),
    ],
)
def test_doc_checker_extracts_commands_only_from_shell_blocks_and_inline_code(text, expected):
    assert [found[1].split() for line in code_lines(text) for found in _COMMAND.finditer(line)] == expected


def test_modules_mentioned_in_docs_and_docstrings_exist():
    known = {
        f"/{path.relative_to(ROOT)}"
        for directory in ("taskd", "tests", "docs")
        for path in (ROOT / directory).rglob("*.py")
    }
    for path in [ROOT / "docs/architecture.md", ROOT / "docs/walkthroughs.md", *(ROOT / "taskd").rglob("*.py")]:
        for name in re.findall(
            r"(?<![\w/.])(?<!python3 )(?<!python )(?<!pdb )(?<!--send )((?:[a-z_0-9]+/)*[a-z_0-9]+\.py)\b",
            path.read_text(),
        ):
            is_known = name == "setup.py" or any(module.endswith(f"/{name}") for module in known)
            assert is_known, f"{name_of(path)}: there is no {name}"


def test_architecture_decision_record_numbers_are_unique():
    numbers = [path.name[:4] for path in (ROOT / "docs" / "decisions").glob("*.md")]
    assert len(numbers) == len(set(numbers)), sorted(numbers)
