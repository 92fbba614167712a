"""Tests that the examples work as documented."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, cluster
from tests.support.markdown import fences

EXAMPLES = Path(__file__).parents[2] / "examples"
GUIDES = Path(__file__).parents[2] / "docs" / "how-to"


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {"TASKD_WORKER_HANDLERS": "words", "TASKD_WORKER_HANDLER_PATH": str(EXAMPLES / "handlers")}
    with cluster(tmp_path_factory.mktemp("examples"), 1, env=settings) as lab:
        yield lab


def test_word_count_example_handlers_return_correct_counts(lab: Cluster, tmp_path: Path) -> None:
    text = tmp_path / "text"
    text.write_text("the cat and the dog and the bird\n")
    params = {"path": str(text)}
    (count,) = lab.head.ok("POST", "/v1/tasks?wait=30", {"type": "count_words", "params": params})["results"]
    assert count["result"] == 8
    (frequent,) = lab.head.ok("POST", "/v1/tasks?wait=30", {"type": "frequent_words", "params": params})["results"]
    assert frequent["result"] == {"the": 3, "and": 2, "cat": 1, "dog": 1, "bird": 1}


def test_commands_in_sweep_and_pipeline_guides_work(lab: Cluster, tmp_path: Path) -> None:
    """Runs the guides' commands (with 3 simulations instead of 300), their programs, and the TOML file."""
    text = (GUIDES / "parameter-sweeps.md").read_text() + (GUIDES / "pipelines.md").read_text()
    text = text.replace("seq 300", "seq 3").replace(".17", ".2")
    text = re.sub("/shared/(project|nightly)", str(tmp_path), text)

    def example(marker: str) -> str:
        (found,) = (fence.text for fence in fences(text) if marker in fence.text)
        return found

    save = example("TASKD_RESULT_FILE")
    read = example("TASKD_INPUTS")
    programs = {
        "sim.py": "import json, os, sys\nseed = int(sys.argv[1])\nif seed == 2 and not os.path.exists('corrected'):\n"
        f"    raise ValueError('negative step')\nenergy = 1 / seed\n{save}",
        "report.py": f"import json, os\n{read}",
        "nightly.toml": example("[task.fetch]"),
        "fetch.sh": "#!/bin/sh\nmkdir parts",
        "scan.sh": "#!/bin/sh\ntouch parts/$1",
        "report.sh": "#!/bin/sh\nls parts | wc -l > count",
    }
    for name, program in programs.items():
        (tmp_path / name).write_text(program)
        (tmp_path / name).chmod(0o755)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {**os.environ, "TASKD_SOCKET": str(lab.head.socket), "PATH": path}

    def run(console: str) -> str:
        commands = "\n".join(re.findall(r"^\$ (.*)", console, re.MULTILINE))
        done = subprocess.run(
            ["sh", "-c", f"exec 2>&1\n{commands}"],
            cwd=tmp_path,
            env=env,
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        return done.stdout

    run(example("$ seq 3"))
    assert "negative step" in run(example("$ taskd logs last.2"))
    assert len([*(tmp_path / "out").iterdir()]) == 6
    (tmp_path / "corrected").touch()
    run(example("$ taskd retry last"))
    assert run(example("python3 report.py")).endswith("3 results, the lowest energy is 0.3333\n")
    run(example("--from-toml nightly.toml"))
    assert (tmp_path / "count").read_text() == "40\n"
    assert not (tmp_path / "parts").exists()
