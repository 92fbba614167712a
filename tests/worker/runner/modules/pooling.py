"""A module whose pools have their workers at import, and handlers that run a saving program in them."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from taskd import task

_SAVING = ["bash", "-c", "trap 'sleep 0.2; touch saved; exit' TERM; (touch started; exec sleep 1000) & wait"]

EXECUTOR = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
EXECUTOR.submit(os.getpid).result()
POOL = multiprocessing.get_context("spawn").Pool(1)


@task("save_in_executor")
def save_in_executor(directory: Path) -> None:
    EXECUTOR.submit(subprocess.run, _SAVING, cwd=directory).result()


@task("save_in_pool")
def save_in_pool(directory: Path) -> None:
    POOL.apply(subprocess.run, (_SAVING,), {"cwd": directory})
