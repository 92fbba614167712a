"""`make test-all` leaves no suite out, and a failure hides no other."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]


def test_all_targets_run_and_the_table_tells_each_end(tmp_path: Path) -> None:
    (tmp_path / "Makefile").write_text("bad:\n\t@echo the cause; false\ngood:\n\t@echo '2 passed, 1 skipped in 0.1s'\n")
    command = [sys.executable, ROOT / "tests/suites.py", "bad", "good"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert re.search(r"the cause\n.*\nbad +FAILED .*\ngood +ok +\d+ s  2 passed, 1 skipped\n", done.stdout, re.DOTALL)


def test_the_makefile_lists_every_suite() -> None:
    makefile = (ROOT / "Makefile").read_text().replace("\\\n", "")
    (listed,) = re.findall(r"^SUITES = (.*)", makefile, re.MULTILINE)
    targets = set(re.findall(r"^(test[a-z-]*):", makefile, re.MULTILINE))
    assert targets - set(listed.split()) == {"test-all", "test-sample"}
