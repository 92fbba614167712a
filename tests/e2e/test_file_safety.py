"""Runs random histories of one project on real daemons and checks that taskd never destroys a file.

Declared outputs, checkpoints and local files may disappear only through the user's own program or command. taskd must
back up and report any file that it replaces. The checks are in tests/support/file_safety_model.py.
"""

import re
import shlex
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from taskd.cli.main import run as run_command
from tests.e2e.programs.remote_controlled import change_files
from tests.support.cluster import eventually
from tests.support.file_safety_cluster import Program, RebootableCluster
from tests.support.file_safety_model import (
    PATTERNS,
    SCORES,
    SOURCE,
    Epoch,
    Files,
    FileSafetyModel,
    JobModel,
    TaskModel,
    describe,
    matching,
)
from tests.support.gate import IS_WEEKLY

EXAMPLES = 60 if IS_WEEKLY else 10
STEPS = 25
RUNNING_MAX = 3
# Per example. Three losses in a row would fail a task, and each full disk leaves a large file.
REBOOTS_MAX = 2
FULL_DISKS_MAX = 2
CONFLICT_EXIT_CODE = 125
EDITED_FILES = ("model.pt", SOURCE, SCORES, "table/part-0", "table/part-3", "checkpoints/last")
RECOVERY_COMMAND = re.compile(r"taskd (?P<command>fetch \S+ \. --attempt \d+ --to (?P<destination>[\w/-]+))")


class Options(NamedTuple):
    patterns: list[str]
    resumes: bool
    retries: int


epochs = st.builds(Epoch, shards=st.sampled_from([1, 2, 3, 0]), writes_model=st.booleans())
pattern_lists = st.just(list(PATTERNS)) | st.lists(st.sampled_from(PATTERNS), min_size=1, unique=True)
options = st.builds(Options, pattern_lists, st.sampled_from([True, True, False]), st.sampled_from([0, 0, 2]))


class FileSafety(RuleBasedStateMachine):
    def __init__(self, parent: Path, capture: pytest.CaptureFixture[str]) -> None:
        super().__init__()
        self.cleanup = ExitStack()
        self.directory = Path(tempfile.mkdtemp(dir=parent))
        self.capture = capture
        self.model = FileSafetyModel()
        self.jobs: dict[str, JobModel] = {}
        self.programs: dict[str, Program] = {}  # the latest attempt's program, by task name
        self.history: list[str] = []
        self.reboots = 0
        self.full_disks = 0

    @initialize(ignores_checkpoints=st.booleans(), trial=epochs, options=options, epoch=epochs)
    def start(self, ignores_checkpoints: bool, trial: Epoch, options: Options, epoch: Epoch) -> None:
        self.cluster = RebootableCluster(self.directory, self.cleanup)
        self.cluster.boot()
        project = self.directory / "project"
        subprocess.run(["git", "init", "-q", project], check=True, capture_output=True)
        self.cleanup.enter_context(chdir(project))
        patch = self.cleanup.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("TASKD_SOCKET", str(self.cluster.head.socket))
        patch.setenv("XDG_CACHE_HOME", str(self.directory / "cache"))
        ignored = "results/\ncheckpoints/\n" if ignores_checkpoints else "results/\n"
        Path(".gitignore").write_text(ignored)
        self.history.append(f"# git ignores {ignored.split()}")
        self.edit(SOURCE)
        self.try_locally(trial)
        self.submit(options, epoch, is_sweep=False)

    def teardown(self) -> None:
        if error := sys.exception():
            error.add_note("\n".join(self.history))
        self.cleanup.close()

    # -- User actions --------------------------------------------------------------------------------------------------

    @rule(path=st.sampled_from(EDITED_FILES))
    def edit(self, path: str) -> None:
        content = self.model.user_version()
        self.history.append(f"$ echo {content.strip()} >{path}")
        change_files({path: content})

    @rule(epoch=epochs)
    def try_locally(self, epoch: Epoch) -> None:
        changes = self.model.run_locally(epoch, read_files())
        self.history.append(f"# a local trial run changes {describe(changes)}")
        change_files(changes)

    @precondition(lambda self: len(self.tasks("running")) < RUNNING_MAX)
    @rule(options=options, epoch=epochs, is_sweep=st.sampled_from([False, False, True]))
    def submit(self, options: Options, epoch: Epoch, is_sweep: bool) -> None:
        job, arguments = self.new_job(options, is_sweep=is_sweep)
        self.taskd("submit", *arguments)
        for task in job.tasks:
            self.on_started(job, task, self.cluster.wait_for_start(task.name))
            self.run_epoch(task, epoch)

    @rule(patterns=pattern_lists, resumes=st.booleans(), epoch=epochs)
    def run_and_wait(self, patterns: list[str], resumes: bool, epoch: Epoch) -> None:
        job, arguments = self.new_job(Options(patterns, resumes, retries=0), is_sweep=False)
        (task,) = job.tasks

        def succeed() -> None:
            self.on_started(job, task, self.cluster.wait_for_start(task.name))
            self.run_epoch(task, epoch)
            self.exit(task, 0)

        with ThreadPoolExecutor() as pool:
            program = pool.submit(succeed)
            output = self.taskd("run", *arguments)
            program.result()
        self.wait_for_next_attempt(job, task)
        self.model.check_outputs(matching(task.own_files, patterns), read_files(), output)
        self.model.check_deletions(job, read_files())

    @rule(data=st.data(), patterns=st.just([]) | pattern_lists)
    def fetch(self, data: st.DataObject, patterns: list[str]) -> None:
        self.fetch_job(self.jobs[data.draw(st.sampled_from(list(reversed(self.jobs))))], patterns)

    @precondition(lambda self: self.unsuccessful_jobs())
    @rule(data=st.data(), epoch=epochs, trial=st.none() | epochs, fetches=st.booleans(), accepts_offer=st.booleans())
    def fix_and_retry(
        self, data: st.DataObject, epoch: Epoch, trial: Epoch | None, fetches: bool, accepts_offer: bool
    ) -> None:
        """Fail any running tasks first. Otherwise few histories would reach a second retry."""
        job = self.jobs[data.draw(st.sampled_from(self.unsuccessful_jobs()))]
        for task in job.tasks:
            while task.state == "running":
                self.save_and_fail(job, task, epoch)
        if fetches:
            self.fetch(data, [])
        self.edit(SOURCE)
        if trial:
            self.try_locally(trial)
        falls_back = accepts_offer and "--previous-snapshot" in self.taskd("wait", job.name)
        job.sent = read_files()
        self.taskd("retry", job.name, *(["--previous-snapshot"] if falls_back else []))
        for task in job.tasks:
            if task.state != "succeeded":
                task.may_fall_back |= falls_back
                self.on_started(job, task, self.cluster.wait_for_start(task.name))

    @precondition(lambda self: self.tasks("running"))
    @rule(data=st.data(), epoch=epochs)
    def cancel(self, data: st.DataObject, epoch: Epoch) -> None:
        job, task = self.draw_running_task(data)
        self.taskd("cancel", self.programs[task.name].task_id)
        self.save_on_term(task, epoch)
        self.wait_for_next_attempt(job, task)

    # -- Program actions -----------------------------------------------------------------------------------------------

    @precondition(lambda self: self.tasks("running"))
    @rule(data=st.data(), epoch=epochs, fetches=st.booleans())
    def succeed(self, data: st.DataObject, epoch: Epoch, fetches: bool) -> None:
        job, task = self.draw_running_task(data)
        self.run_epoch(task, epoch)
        self.exit(task, 0)
        self.wait_for_next_attempt(job, task)
        if fetches:
            self.fetch_job(job, [])

    @precondition(lambda self: self.tasks("running"))
    @rule(data=st.data(), epoch=epochs)
    def fail(self, data: st.DataObject, epoch: Epoch) -> None:
        job, task = self.draw_running_task(data)
        self.save_and_fail(job, task, epoch)

    # -- Machine failures ----------------------------------------------------------------------------------------------

    @precondition(lambda self: self.reboots < REBOOTS_MAX)
    @rule(is_clean=st.booleans(), epoch=epochs)
    def reboot(self, is_clean: bool, epoch: Epoch) -> None:
        self.reboots += 1
        running = self.tasks("running")
        for job, task in running:
            self.wait_for_snapshot(job, task)
        if is_clean:
            self.history.append("# the scheduler and then the worker shut down")
            with self.cluster.shutting_down():
                for _, task in running:
                    self.save_on_term(task, epoch)
        else:
            for _, task in running:
                self.run_epoch(task, epoch)
            self.history.append("# power cut")
            self.cluster.cut_power()
            for job in self.jobs.values():
                for task in job.tasks:
                    task.may_fall_back = True
        self.cluster.boot()
        for job, task in running:
            interrupted = self.programs[task.name]
            outputs = matching(task.own_files, job.patterns)
            self.wait_for_next_attempt(job, task)
            if outputs and not job.resumes:
                command = f"fetch {interrupted.task_id} . --attempt {interrupted.attempt} --to earlier"
                files, output = self.fetch_elsewhere(command, "earlier")
                self.model.check_outputs(outputs, files, output)

    @precondition(
        lambda self: self.cluster.has_small_disk and self.full_disks < FULL_DISKS_MAX and self.tasks("running")
    )
    @rule(data=st.data(), epoch=epochs)
    def fill_disk(self, data: st.DataObject, epoch: Epoch) -> None:
        self.full_disks += 1
        job, task = self.draw_running_task(data)
        self.run_epoch(task, epoch._replace(writes_model=True))
        program = self.programs[task.name]
        self.history.append(f"# a download nearly fills the worker's disk, and {task.name} writes until ENOSPC")
        with self.cluster.nearly_full_disk():
            with self.cluster.stalled_uploads():
                program.send("write_until_disk_is_full")
                program.wait()
                self.exit(task, 1)
                eventually(lambda: self.cluster.is_uploading(program) or self.cluster.attempt(program)["outcome"])
            eventually(lambda: self.cluster.attempt(program)["outcome"])
        self.history.append("# the download is deleted")
        self.wait_for_next_attempt(job, task, may_fall_back=True)
        self.fetch_job(job, [])

    # -- Helpers -------------------------------------------------------------------------------------------------------

    def tasks(self, state: str) -> list[tuple[JobModel, TaskModel]]:
        return [(job, task) for job in self.jobs.values() for task in job.tasks if task.state == state]

    def unsuccessful_jobs(self) -> list[str]:
        return [name for name, job in self.jobs.items() if any(task.state != "succeeded" for task in job.tasks)]

    def draw_running_task(self, data: st.DataObject) -> tuple[JobModel, TaskModel]:
        running = {task.name: (job, task) for job, task in self.tasks("running")}
        return running[data.draw(st.sampled_from(list(running)))]

    def taskd(self, *arguments: str) -> str:
        """Run a command, check that the local files survive, and return its stdout and stderr."""
        self.history.append(f"$ taskd {shlex.join(arguments)}".replace(shlex.join(self.cluster.command), "program"))
        before = read_files()
        code = run_command(list(arguments))
        output = "".join(self.capture.readouterr())
        self.history.extend(f"    {line}" for line in [*output.splitlines(), f"(exit code {code})"])
        assert "this is a bug in taskd" not in output
        assert code in (0, CONFLICT_EXIT_CODE) or arguments[0] in ("fetch", "wait")
        self.model.check_local_files(before, read_files(), output)
        return output

    def new_job(self, options: Options, *, is_sweep: bool) -> tuple[JobModel, list[str]]:
        """Add a job to the model, and return it with the arguments that submit it."""
        name = f"job{len(self.jobs) + 1}"
        arguments = ["--name", name, "--send", ".", *(f"--fetch={pattern}" for pattern in options.patterns)]
        if options.resumes:
            arguments += ["--resume", "--grace", "8s"]  # A shutdown can wait for a quarter of the grace period.
        if options.retries:
            arguments += ["--retries", str(options.retries), "--backoff", "0"]
        if is_sweep:
            tasks = [TaskModel(f"{name}.{index}", f"model-{index}.pt") for index in (1, 2)]
            arguments += ["--array", "1-2", "--", *self.cluster.command, name + ".{}"]
        else:
            tasks = [TaskModel(name, "model.pt")]
            arguments += ["--", *self.cluster.command, name]
        self.jobs[name] = JobModel(name, options.patterns, options.resumes, tasks, sent=read_files())
        return self.jobs[name], arguments

    def fetch_job(self, job: JobModel, patterns: list[str]) -> None:
        before = read_files()
        output = self.taskd("fetch", job.name, *patterns)
        after = read_files()
        self.model.check_edits(job, before, after)
        for task in job.tasks:
            if patterns or task.state != "running":
                declared = matching(task.own_files, job.patterns)
                self.model.check_outputs(matching(declared, patterns or job.patterns), after, output)
        if not patterns:
            self.model.check_deletions(job, after)

    def on_started(self, job: JobModel, task: TaskModel, program: Program) -> None:
        # The worker may report the origin after the start.
        origin = eventually(lambda: self.cluster.attempt(program)["origin"]) if job.resumes else ""
        self.history.append(f"# {task.name} starts: {origin or program.attempt}")
        if job.resumes and task.name in self.programs:
            displaced: Files = {}
            if offer := RECOVERY_COMMAND.search(origin):
                displaced, _ = self.fetch_elsewhere(offer["command"], offer["destination"])
            self.model.check_resumed_directory(job, task, program.files, displaced)
        else:
            task.written.clear()
            task.deleted.clear()
        self.programs[task.name] = program
        task.state = "running"
        task.files = dict(program.files)
        task.ever_sent |= task.files.keys() - task.own_files.keys()
        task.may_fall_back = False

    def fetch_elsewhere(self, command: str, destination: str) -> tuple[Files, str]:
        """Run a command outside the project. Return the files in `destination` and the command's output."""
        with chdir(tempfile.mkdtemp(dir=self.directory)):
            output = self.taskd(*command.split())
            return read_files(destination), output

    def run_epoch(self, task: TaskModel, epoch: Epoch) -> None:
        changes = self.model.run_in_task(epoch, task)
        self.history.append(f"# {task.name} changes {describe(changes)}")
        program = self.programs[task.name]
        program.send("change_files", changes)
        assert program.wait(), f"{task.name} was killed"

    def save_and_fail(self, job: JobModel, task: TaskModel, epoch: Epoch) -> None:
        self.wait_for_snapshot(job, task)
        self.run_epoch(task, epoch)
        self.exit(task, 1)
        self.wait_for_next_attempt(job, task, may_fall_back=True)

    def save_on_term(self, task: TaskModel, epoch: Epoch) -> None:
        program = self.programs[task.name]
        program.send("wait_for_term")
        assert program.wait(), f"{task.name} was killed without TERM"
        self.run_epoch(task, epoch)
        self.exit(task, 1)

    def exit(self, task: TaskModel, code: int) -> None:
        self.history.append(f"# {task.name} exits with {code}")
        self.programs[task.name].send("exit", code)

    def wait_for_snapshot(self, job: JobModel, task: TaskModel) -> None:
        """Wait until the task has a snapshot, so that taskd has an older state that it could prefer to the next
        save.
        """
        if job.resumes:
            eventually(lambda: self.cluster.task(self.programs[task.name])["snapshotted"])

    def wait_for_next_attempt(self, job: JobModel, task: TaskModel, *, may_fall_back: bool = False) -> None:
        previous = self.programs[task.name]
        if program := self.cluster.wait_for_next_attempt(previous):
            task.may_fall_back |= may_fall_back
            self.on_started(job, task, program)
        else:
            task.state = self.cluster.task(previous)["state"]
            self.history.append(f"# {task.name} is {task.state}")


def read_files(directory: str = ".") -> Files:
    paths = (path for path in Path(directory).rglob("*") if path.is_file() and ".git" not in path.parts)
    return {str(path.relative_to(directory)): path.read_text() for path in sorted(paths)}


@pytest.mark.timeout(60 * EXAMPLES)
def test_random_sequences_of_commands_and_crashes_never_destroy_user_files(
    tmp_path_factory: pytest.TempPathFactory, capfd: pytest.CaptureFixture[str]
) -> None:
    parent = tmp_path_factory.mktemp("safety")  # short enough for socket paths
    run_state_machine_as_test(
        lambda: FileSafety(parent, capfd),
        settings=settings(
            max_examples=EXAMPLES,
            stateful_step_count=STEPS,
            derandomize=True,
            phases=[Phase.generate],  # Shrinking would take hours.
            suppress_health_check=list(HealthCheck),
        ),
    )
