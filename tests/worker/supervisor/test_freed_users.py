"""A pool user's lease can end after the user is chosen but before its process starts."""

import os
import subprocess
import tempfile

import pytest

from taskd.util.system.user_pool import Lease, Leases
from taskd.worker.supervisor.users import TaskIdentity

NOBODY = 65534


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_process_cannot_start_as_pooled_unix_user_whose_lease_was_revoked() -> None:
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        leases = Leases(directory)
        lease = Lease("bert", "scheduler")
        leases.grant("pooled", NOBODY, NOBODY, lease)
        user = TaskIdentity("pooled", NOBODY, NOBODY, (), "/", "/bin/sh", (leases, lease))
        subprocess.run(["true"], preexec_fn=lambda: user.become(10_000), check=True)
        leases.revoke("pooled")
        with pytest.raises(subprocess.SubprocessError):
            subprocess.run(["true"], preexec_fn=lambda: user.become(10_000), check=True)
