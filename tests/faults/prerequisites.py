"""Faults in the prerequisites that tasks expect on a worker: a shared directory and a secret."""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace

from tests.faults.fault import FaultWrapper, OnMachine
from tests.faults.lab import HEALTHY_WORKER, WORKER, Lab, run
from tests.faults.sweeps import SweepWorkload
from tests.support.package_index import write_files


def on_both_workers(workload: SweepWorkload) -> SweepWorkload:
    """Return a variant of the sweep that may run on both workers and is long enough to reach both.

    A prerequisite that no worker had would be treated as a typo.
    """
    return replace(workload, task_count=12, task_s=1.0, is_for_one_worker=False)


@dataclass
class NotMounted(OnMachine):
    """The machine has an empty mount point where the others have the `--cwd` directory.

    If its /etc/fstab lists that mount point, the sweep waits for this machine.
    """

    is_in_fstab: bool = False

    def prepare(self, lab: Lab) -> None:
        lab.with_private_mounts.add(self.machine)
        (lab.directory / "nas/project").mkdir(parents=True)
        workload = SweepWorkload(shared_directory=lab.directory / "nas/project")
        self.workload = workload if self.is_in_fstab else on_both_workers(workload)

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        pid = lab.pid(self.machine)
        assert os.readlink(f"/proc/{pid}/ns/mnt") != os.readlink("/proc/self/ns/mnt")
        nsenter = ("nsenter", "--mount", f"--target={pid}")
        project = str(self.workload.shared_directory)
        nas = os.path.dirname(project)
        if self.is_in_fstab:
            write_files(lab.directory, {"fstab": f"server:/project {project} nfs defaults 0 0\n"})
            run(*nsenter, "mount", "--bind", str(lab.directory / "fstab"), "/etc/fstab")
        run(*nsenter, "mount", "--types", "tmpfs", "empty", nas)
        yield
        run(*nsenter, "umount", nas)
        run(*nsenter, "mount", "--bind", project, project)


@dataclass
class WithSecret(FaultWrapper):
    """Applies the wrapped fault while the sweep needs the secret `token`, which both workers have."""

    workload: SweepWorkload = field(
        default=SweepWorkload(options=(*SweepWorkload().options, "--secret", "TOKEN=token")), kw_only=True
    )

    def prepare(self, lab: Lab) -> None:
        self.fault.prepare(lab)
        for machine in (WORKER, HEALTHY_WORKER):
            directory = write_files(
                lab.directory / machine / "secrets", {"token": "x", "token.access": 'users = ["*"]'}
            )
            for path in (directory, *directory.iterdir()):
                path.chmod(0o700)
            lab.settings[machine]["TASKD_WORKER_SECRETS_DIR"] = str(directory)

    def active(self, lab: Lab) -> AbstractContextManager[None]:
        return self.fault.active(lab)
