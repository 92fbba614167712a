"""System calls that taskd wraps itself, because some Python builds do not provide them."""

import os
import signal
import subprocess

import pytest

from taskd.util.system import linux


def test_sealed_memfd_cannot_be_resized_or_inherited():
    with open(linux.memfd_create("page", allows_sealing=True), "r+b", buffering=0) as file:
        file.truncate(100)
        linux.seal_size(file.fileno())

        assert file.write(b"still writable") == 14
        assert not os.get_inheritable(file.fileno())
        for size in (99, 101):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_pidfd_signals_its_process_and_fails_after_exit():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = linux.pidfd_open(process.pid)
        linux.pidfd_send_signal(pidfd, signal.SIGTERM)
        assert process.wait() == -signal.SIGTERM

    with pytest.raises(ProcessLookupError):
        linux.pidfd_send_signal(pidfd, signal.SIGTERM)
    assert not os.get_inheritable(pidfd)
    os.close(pidfd)
