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
CPYTHON_TESTS = "test.test_concurrent_futures"
CPYTHON_TESTS_RELEASE = "forky"  # The release of Debian that has this version of Python.
CPYTHON_MODULES = ("util", "executor", "test_as_completed", "test_deadlock", "test_init", "test_process_pool",
                   "test_shutdown", "test_wait")  # fmt: skip
# Replaces the events of a Manager, which cannot be sent to workers.
FILE_EVENT = """
import os, tempfile
class FileEvent:
    def __init__(self):
        self.path = os.path.join(tempfile.mkdtemp(dir=os.environ["EVENTS"]), "set")
    def set(self):
        open(self.path, "w").close()
    def wait(self):
        while not os.path.exists(self.path):
            time.sleep(0.01)
        return True
"""
PROCESSES = "inspects the standard pool's processes"
THREADS = "inspects the standard pool's threads"
MANAGER = "uses a Manager, which is reachable only on the local machine"
MAPPED = "arguments are not memory-mapped"
PRINTED = "expects the call's output locally, but it is stored with the task"


class Suite(NamedTuple):
    """A third-party test module. `changes` maps source text to its replacement; `skipped` maps regular
    expressions for test names to reasons.
    """

    module: str
    run: tuple[str, ...]
    changes: dict[str, str]
    skipped: dict[str, str]


PYTEST = ("pytest", "-q", "-r", "sEf", "-p", "no:cacheprovider", "-o", "addopts=", "--timeout", "120")
SUITES = {
    "CPython's concurrent.futures": Suite(
        CPYTHON_TESTS,
        ("unittest", "-k", "ProcessPoolSpawn", "test_concurrent_futures"),
        {
            "class ProcessPoolSpawnMixin(ExecutorMixin):\n    executor_type = futures.ProcessPoolExecutor": (
                "import taskd\nclass ProcessPoolSpawnMixin(ExecutorMixin):\n    executor_type = taskd.Executor"
            ),
            "\nclass BaseTestCase(": f"{FILE_EVENT}\nclass BaseTestCase(",
            "self.manager.Event()": "FileEvent()",
            "from test.test_importlib.metadata.fixtures import parameterize": "parameterize = lambda *_: lambda it: it",
            "from concurrent.futures import {executor_type}": "from taskd import {executor_type}",
            "if self.executor._broken:": "if self.executor._manager.broken:",
            # Logs from worker processes are not forwarded.
            "initargs=(self.log_queue,)": "initargs=()",
            "with self._assert_logged('ValueError: error in initializer'):": "with contextlib.nullcontext():",
        },
        {
            **dict.fromkeys(("test_processes_terminate", "test_killed_child", "test_saturation"), PROCESSES),
            **dict.fromkeys(("test_idle_process_reuse_one", "test_idle_process_reuse_multiple"), PROCESSES),
            "test_broken_process_pool_traceback": PROCESSES,
            "test_shutdown_deadlock_pickle": THREADS,
            "test_python_finalization_error": THREADS,
            r"test_\w*max_tasks\w*": "max_tasks_per_child is not supported",
            r"test_failed_worker_replacement\w*": "max_tasks_per_child is not supported",
            r"test_(terminate|kill|force_shutdown)_workers\w*": "terminate_workers and kill_workers are not supported",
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
    """Return the source of a test module."""
    if module == CPYTHON_TESTS:
        return download_cpython_tests(directory)
    package, _, name = module.rpartition(".")
    spec = importlib.util.find_spec(package)
    if spec is None or not spec.submodule_search_locations:
        sys.exit(f"{package} is not installed: run make test-others")
    return Path(spec.submodule_search_locations[0], f"{name}.py").read_text()


def download_cpython_tests(directory: Path) -> str:
    """Return CPython's process pool tests as one module. Most builds omit them, so they come from a Debian package."""
    (directory / "lists").mkdir()
    (directory / "sources.list").write_text(f"deb http://deb.debian.org/debian {CPYTHON_TESTS_RELEASE} main\n")
    settings = {"Etc::SourceList": "sources.list", "Etc::SourceParts": "none", "State::Lists": "lists", "Cache": "."}
    apt = ["apt-get", "-qq", *(f"--option=Dir::{name}={directory / path}" for name, path in settings.items())]
    subprocess.run([*apt, "update"], check=True)
    subprocess.run([*apt, "download", f"libpython{VERSION}-testsuite"], cwd=directory, check=True)
    subprocess.run(["dpkg-deb", "-x", *directory.glob("*.deb"), "debian"], cwd=directory, check=True)
    package = directory / f"debian/usr/lib/python{VERSION}" / CPYTHON_TESTS.replace(".", "/")
    text = "".join((package / f"{name}.py").read_text() for name in CPYTHON_MODULES)
    return re.sub(r"(?m)^from \.\w+ import (\([^)]*\)|.*)", "", text)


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
        environment["EVENTS"] = directory
        for title, suite in SUITES.items():
            if keywords and not any(keyword in title for keyword in keywords):
                continue
            print(f"\n{title}: {len(suite.skipped)} test patterns skipped", flush=True)
            project = Path(directory, suite.module)
            project.mkdir()
            if not run_suite(suite, project, environment):
                failed.append(title)
    print(f"\nfailed: {', '.join(failed)}" if failed else "\nall suites passed")
    return len(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
