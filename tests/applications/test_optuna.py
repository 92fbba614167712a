"""The study of docs/how-to/experiment-tools.md, with the real Optuna."""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

from taskd import Client
from tests.support.cluster import cluster, eventually

GUIDE = Path(__file__).parents[2] / "docs/how-to/experiment-tools.md"
# The first eight runs are good. Later ones are bad, and hang unless they are pruned.
TRAIN = """
import time
with open({counter!r}, "ab", buffering=0) as counter:
    counter.write(b".")
    is_good = counter.tell() <= 8
for epoch in range(3):
    print(f"epoch {{epoch}}: val_loss={{0.25 if is_good else 9}}")
time.sleep(0 if is_good else 600)
"""


def test_optuna_example_from_docs_prunes_bad_trials(tmp_path: Path) -> None:
    (study,) = (code for code in re.findall("```python\n(.*?)```", GUIDE.read_text(), re.S) if "optuna" in code)
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(TRAIN.format(counter=str(tmp_path / "counter")))
    with cluster(tmp_path, env={"TASKD_WORKER_SLOTS": "4"}) as lab, Client(lab.head.socket) as client:
        variables = {"PATH": os.defpath, "HOME": str(tmp_path), "TASKD_SOCKET": str(lab.head.socket)}
        printed = subprocess.check_output([sys.executable, "-c", study], cwd=project, env=variables, timeout=240)
        assert printed.startswith(b"0.25 {'lr': ")
        eventually(lambda: Counter(task.state for task in client.tasks()) == {"succeeded": 8, "cancelled": 12})
