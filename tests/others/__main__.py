"""Runs the third-party test suites (`make test-others`).

Each suite is copied into a separate project, in a mount namespace that the workers cannot see, so it is uploaded to
them like user code. The copy is patched to use taskd's Executor and to skip the tests listed here.
"""

import importlib.util
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.support.cluster import cluster

VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
PROCESSES = "inspects the standard pool's processes"
MANAGER = "uses a Manager, which is reachable only on the local machine"
MAPPED = "arguments are not memory-mapped"
PRINTED = "expects the call's output locally, but it is stored with the task"


class Suite(NamedTuple):
    """A third-party test module. `changes` maps source text to its replacement; `skipped` maps test names to
    reasons.
    """

    module: str
    run: tuple[str, ...]
    changes: dict[str, str]
    skipped: dict[str, str]


PYTEST = ("pytest", "-q", "-r", "sEf", "-p", "no:cacheprovider", "-o", "addopts=", "--timeout", "120")
SUITES = {
    "CPython's concurrent.futures": Suite(
        "test.test_concurrent_futures",
        ("unittest", "-k", "ProcessPoolSpawn", "test_concurrent_futures"),
        {
            "class ProcessPoolSpawnMixin(ExecutorMixin):\n    executor_type = futures.ProcessPoolExecutor": (
                "import taskd\nclass ProcessPoolSpawnMixin(ExecutorMixin):\n    executor_type = taskd.Executor"
            ),
            "from concurrent.futures import {executor_type}": "from taskd import {executor_type}",
            "while not self.executor._broken:": "while not self.executor._manager.broken:",
            # Logs from worker processes are not forwarded.
            "initargs=(self.log_queue,)": "initargs=()",
            "with self._assert_logged('ValueError: error in initializer'):": "with contextlib.nullcontext():",
        },
        {
            **dict.fromkeys(("test_processes_terminate", "test_killed_child", "test_saturation"), PROCESSES),
            **dict.fromkeys(("test_idle_process_reuse_one", "test_idle_process_reuse_multiple"), PROCESSES),
            "test_shutdown_deadlock_pickle": "inspects the standard pool's thread",
            "test_max_tasks_per_child": "max_tasks_per_child is not supported",
            "test_max_tasks_per_child_defaults_to_spawn_context": "max_tasks_per_child is not supported",
            "test_max_tasks_early_shutdown": "max_tasks_per_child is not supported",
            "test_ressources_gced_in_workers": MANAGER,
            "test_interpreter_shutdown": PRINTED,
            "test_hang_gh83386": PRINTED,
            "test_error_at_task_unpickle": "raises the error itself, not BrokenProcessPool",
            "test_exit_at_task_unpickle": "raises the error itself, not BrokenProcessPool",
        },
    ),
    "joblib": Suite(
        "joblib.test.test_parallel",
        (*PYTEST, "-k", "taskd", "test_parallel.py"),
        {
            'PROCESS_BACKENDS = ["multiprocessing", "loky"]': 'PROCESS_BACKENDS = ["multiprocessing", "loky", "taskd"]',
            "\nimport joblib\n": "\nimport joblib\nimport taskd.joblib\n",
            "\nfrom joblib import Parallel, delayed": "\nimport taskd.joblib\nfrom joblib import Parallel, delayed",
        },
        {
            "test_dispatch_multiprocessing": MANAGER,
            "test_initializer_context": MANAGER,
            "test_initializer_parallel": MANAGER,
            "test_auto_memmap_on_arrays_from_generator": MAPPED,
            "test_memmapping_leaks": MAPPED,
            "test_error_capture": PROCESSES,
            "test_nested_backend_in_sequential": "expects one call at a time by default; we use all slots",
        },
    ),
    "Dask, local": Suite(
        "dask.tests.test_local",
        (*PYTEST, "test_local.py"),
        {
            "\nfib_dask = ": (
                "\nimport taskd, dask.local\nexecutor = taskd.Executor()\n"
                "def get_sync(graph, keys, num_workers=executor._max_workers, **more):\n"
                "    return dask.local.get_async(executor.submit, num_workers, graph, keys, **more)\n\nfib_dask = "
            ),
            # This inherited test makes 10,000 sequential calls.
            "    get = staticmethod(get_sync)\n": "    get = staticmethod(get_sync)\n    test_get_stack_limit = None\n",
        },
        {"test_complex_ordering": "expects one call at a time"},
    ),
    "Dask, processes": Suite(
        "dask.tests.test_multiprocessing",
        (*PYTEST, "test_multiprocessing.py"),
        {
            "\ndef unrelated": "\nimport taskd\ndask.config.set(pool=taskd.Executor())\n\ndef unrelated",
            "[multiprocessing.Pool, ProcessPoolExecutor]": "[taskd.Executor]",
        },
        {
            "test_process_initializer": PROCESSES,
            "test_custom_context_used_python3_posix": PROCESSES,
        },
    ),
}


def read_source(module: str, directory: Path) -> str:
    """Return the source of a test module. Debian ships CPython's tests in a separate package."""
    package, _, name = module.rpartition(".")
    spec = importlib.util.find_spec(package)
    if spec is None or not spec.submodule_search_locations:
        sys.exit(f"{package} is not installed: run make test-others")
    path = Path(spec.submodule_search_locations[0], f"{name}.py")
    if not path.exists():
        package = f"libpython{VERSION}-testsuite"
        subprocess.run(["apt-get", "download", "-q", package], cwd=directory, check=True)
        subprocess.run(["dpkg-deb", "-x", *directory.glob("*.deb"), "debian"], cwd=directory, check=True)
        path = directory / f"debian/usr/lib/python{VERSION}/test/{name}.py"
    return path.read_text()


def patch_source(text: str, suite: Suite) -> str:
    """Apply the suite's replacements and skips to its source."""
    for old, new in suite.changes.items():
        assert old in text, f"{suite.module} has changed: it no longer contains {old!r}"
        text = text.replace(old, new)
    for name, reason in suite.skipped.items():
        skip = f'__import__("unittest").skip({reason!r})'
        text, count = re.subn(rf"(?m)^( *)(def {name}\()", rf"\1@{skip}\n\1\2", text)
        assert count, f"{suite.module} has changed: there is no {name}"
    return text


def run_suite(suite: Suite, project: Path, environment: dict[str, str]) -> bool:
    """Run the patched suite in a directory visible only to its process tree, and return whether it passed."""
    text = patch_source(read_source(suite.module, project), suite)
    script = 'mount -t tmpfs project . && mkdir "$PWD/own" && cd "$PWD/own" && cat > "$0" && exec "$@"'
    unshare_prefix = ["unshare", "--mount", *(["--map-root-user"] if os.geteuid() else []), "sh", "-c", script]
    command = [*unshare_prefix, f"{suite.module.rpartition('.')[2]}.py", sys.executable, "-m", *suite.run]
    return subprocess.run(command, input=text, text=True, cwd=project, env=environment, check=False).returncode == 0


def main(keywords: list[str]) -> int:
    """Run all suites, or those whose title contains one of the keywords. Return the number of failed suites."""
    failed = []
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # The workers use this environment too.
    with (
        tempfile.TemporaryDirectory() as directory,
        cluster(Path(directory), env={"TASKD_WORKER_SLOTS": "2"}) as local_cluster,
    ):
        environment = {**os.environ, "TASKD_SOCKET": str(local_cluster.head.socket), "PYTHONSAFEPATH": ""}
        for title, suite in SUITES.items():
            if keywords and not any(keyword in title for keyword in keywords):
                continue
            print(f"\n{title}: {len(suite.skipped)} tests skipped", flush=True)
            project = Path(directory, suite.module)
            project.mkdir()
            if not run_suite(suite, project, environment):
                failed.append(title)
    print(f"\nfailed: {', '.join(failed)}" if failed else "\nall suites passed")
    return len(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
