"""A module whose pools have their workers at import, and a handler that runs a saving program in them."""

import multiprocessing
import os
import subprocess
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from joblib.externals import loky
from programs import SAVING

from taskd import task

EXECUTORS = {
    "executor": ProcessPoolExecutor(1, multiprocessing.get_context("spawn")),
    "joblib": loky.get_reusable_executor(1, timeout=1000),
}
for executor in EXECUTORS.values():
    executor.submit(os.getpid).result()
POOL = multiprocessing.get_context("spawn").Pool(1)


@task("save_in_pool")
def save_in_pool(directory: Path, kind: str) -> None:
    try:
        if kind == "pool":
            POOL.apply(subprocess.run, (SAVING,), {"cwd": directory})
        else:
            EXECUTORS[kind].submit(subprocess.run, SAVING, cwd=directory).result()
    finally:
        (directory / "saved").rename(directory / "archived")
