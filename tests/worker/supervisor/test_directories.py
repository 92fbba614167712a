"""Distinguishing directories that are missing because of an absent mount from likely typos."""

from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.core.tasks.spec import (
    DIRECTORY_NOT_FOUND,
    NOT_MOUNTED,
    PROGRAM_NOT_FOUND,
    ErrorInfo,
    SubmitDir,
)
from taskd.util.system import mounts
from taskd.worker.supervisor.messages import CommandLine
from taskd.worker.supervisor.shim import directories
from taskd.worker.supervisor.shim.command import NotStarted, require_program


@pytest.fixture
def nas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An unmounted mount point listed in /etc/fstab, among others that are mounted, noauto or automounted."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "fstab").write_text(
        f"# nas:/old {tmp_path}/old nfs defaults\n\n/dev/sda2 none swap sw\n"
        f"nas:/a {tmp_path}/my\\040nas/ nfs defaults\n"
        f"/dev/sdb {tmp_path}/usb ext4 noauto\n/dev/sdc {tmp_path}/disk ext4\n"
        f"nas:/b {tmp_path}/auto nfs noauto,x-systemd.automount 0 0\n"
    )
    (tmp_path / "mountinfo").write_text(
        f"1 0 8:32 / {tmp_path}/disk rw - ext4 /dev/sdc rw\n2 0 0:9 / {tmp_path}/auto rw shared:2 - autofs s rw\n"
    )
    monkeypatch.setattr(mounts, "FSTAB_PATH", str(tmp_path / "fstab"))
    monkeypatch.setattr(mounts, "MOUNTINFO_PATH", str(tmp_path / "mountinfo"))
    (tmp_path / "my nas").mkdir()
    return tmp_path / "my nas"


def error_of(step: Callable[[], object]) -> ErrorInfo:
    with pytest.raises(NotStarted) as caught:
        step()
    return caught.value.error


def test_submit_directory_under_missing_mount_reports_not_mounted(nas: Path) -> None:
    (nas.parent / "home").symlink_to(nas)
    for path in (nas, nas / "anna", nas.parent / "home/anna"):
        error = error_of(lambda path=path: directories.enter_submit_dir(SubmitDir(str(path), 1)))
        assert (error.type, error.message.startswith(f"{nas} is not mounted")) == (NOT_MOUNTED, True)
        assert str(path) in error.message
    assert error_of(lambda: directories.enter_submit_dir(SubmitDir(f"{nas.parent}/auto/x", 1))).type == NOT_MOUNTED


@pytest.mark.parametrize("name", ["old", "usb", "disk", "my nas2"])
def test_missing_directory_outside_any_missing_mount_reports_not_found(nas: Path, name: str) -> None:
    path = f"{nas.parent}/{name}/anna"
    assert not directories.enter_submit_dir(SubmitDir(path, 1))
    assert error_of(lambda: directories.enter_cwd(path)).type == DIRECTORY_NOT_FOUND


def test_cwd_under_missing_mount_reports_not_mounted(nas: Path) -> None:
    assert error_of(lambda: directories.enter_cwd(str(nas))).type == NOT_MOUNTED
    assert error_of(lambda: directories.enter_cwd(f"{nas}/project")).type == NOT_MOUNTED


def test_missing_absolute_program_reports_program_not_found(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("nowhere")
    for name in ("run.sh", "link"):
        line = CommandLine((f"{tmp_path}/{name}",), {})
        assert error_of(lambda line=line: require_program(line, {})).type == PROGRAM_NOT_FOUND


def test_argument_path_under_missing_mount_reports_not_mounted(nas: Path) -> None:
    link = nas.parent / "link"
    link.symlink_to(nas)
    for argv in (
        (f"{nas}/run.sh",),
        ("python3", f"{nas}/train.py"),
        ("train", f"--out={link}/model"),
        ("/bin/sh", "-c", f"cd '{link}/p'&& make"),
        ("/bin/sh", "-c", f"date >{nas.parent}/auto/log"),
    ):
        error = error_of(lambda argv=argv: directories.require_mounts(argv))
        assert (error.type, "is not mounted" in error.message) == (NOT_MOUNTED, True)


def test_mount_check_allows_arguments_that_are_existing_paths_urls_or_on_other_mounts(nas: Path) -> None:
    (nas / "local").touch()
    parent = nas.parent
    directories.require_mounts(("ls", str(nas), f"{nas}/local", f"{parent}/usb/x", f"{parent}/disk/x", "/a\0b"))
    directories.require_mounts(("scp", f"host:{parent}/auto/x", f"https://host{parent}/auto/x", f".{parent}/auto/x"))


def test_missing_home_directory_reports_not_mounted_unless_account_has_no_home(tmp_path: Path) -> None:
    error = error_of(lambda: directories.require_home(f"{tmp_path}/anna"))
    assert (error.type, f"{tmp_path}/anna" in error.message) == (NOT_MOUNTED, True)
    directories.require_home(str(tmp_path))
    directories.require_home("/nonexistent")
