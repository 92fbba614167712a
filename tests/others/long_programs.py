"""Command lines for the programs in trainings/."""

import os
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

SOURCES = Path(__file__).with_name("trainings")
BUILD = Path(__file__).parents[2] / "build"  # The Makefile installs the libraries there.
VARIABLES = {
    "PATH": f"{BUILD}/trainings/bin:{BUILD}/gromacs/bin:/usr/bin:/bin",
    "OMP_NUM_THREADS": "1",
    "KERAS_BACKEND": "torch",
    "TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD": "1",  # Trainer 4.46 cannot read its own checkpoints otherwise.
    "YOLO_OFFLINE": "true",
}


@dataclass(frozen=True)
class LongProgram:
    """A program that resumes from its checkpoint files. Its slowed steps take at least four minutes in total."""

    command_line: str
    fetch: str
    summary: str = ""  # shell command whose output must match between two runs; defaults to a hash of `fetch`
    step_s: float = 5

    def command(self, slow: Path) -> list[str]:
        """Return the argv that runs the program. Its steps are slowed down while the file `slow` exists."""
        variables = VARIABLES | {"SLOW": str(slow), "STEP_S": str(self.step_s)}
        assignments = shlex.join(f"{name}={value}" for name, value in variables.items())
        return ["bash", "-c", f"export {assignments} START=$(date +%s%N); set -o pipefail; {self.command_line}; exit"]

    @property
    def summary_command(self) -> str:
        return self.summary or f"sha256sum {self.fetch}"

    def result_in(self, directory: Path) -> str:
        variables = os.environ | VARIABLES | {"YOLO_CONFIG_DIR": str(directory), "YOLO_VERBOSE": "false"}
        output = subprocess.check_output(self.summary_command, shell=True, cwd=directory, env=variables, text=True)
        return output.strip()


def steps_by_run(output: str) -> list[list[int]]:
    """Return the step numbers that each run of the program reported, omitting runs that reported none."""
    runs: dict[str, list[int]] = {}
    for step, run_id in re.findall(r"step (\d+) of start (\d+)\.", output):
        runs.setdefault(run_id, []).append(int(step))
    return list(runs.values())


def _with_log(line: str) -> LongProgram:
    return LongProgram(f"mkdir -p ckpt; {line} | tee -a ckpt/log", "ckpt/", "grep ^result ckpt/log")


PROGRAMS = {
    "ultralytics": LongProgram("python with_ultralytics.py", "runs/train/weights/", "python ultralytics_epochs.py"),
    "pytorch": _with_log("python plain.py"),
    "torchrun_with_handler": _with_log("torchrun --master-addr 127.0.0.1 plain.py --at-term"),
    "script": _with_log("bash script.sh"),
    "lightning": _with_log("python with_lightning.py"),
    "optuna": LongProgram("python3 with_optuna.py", "trials.txt", step_s=1),
    "trainer": LongProgram("python with_trainer.py", "model/model.safetensors"),
    "emcee": LongProgram("python with_emcee.py", "samples.npy", step_s=1),
    "keras": LongProgram("python with_keras.py", "weights.npy"),
    # Without --nolock, the stale lock of a killed run blocks the next run, even outside taskd.
    "snakemake": LongProgram("snakemake --cores 1 --rerun-incomplete --nolock", "results/", "cksum results/summary"),
    "gromacs": LongProgram("source gromacs.sh", "traj.trr"),
    "each_second": LongProgram("python3 each_second.py", "film.txt", step_s=1),
}
