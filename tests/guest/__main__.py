"""Boots a Linux guest in QEMU, runs tests/guest/inside.py in it as root, and prints the output.

Needs qemu-system-x86_64 (`apt install qemu-system-x86`), busybox-static and a kernel: TASKD_GUEST_KERNEL, or Debian's
cloud kernel, which is downloaded with apt-get. The guest has no disk and no network, only an initramfs with this
Python, taskd and the tests. It takes several minutes without KVM.

A second guest boots Debian from a disk, installs the service and runs in_service.py. That needs root and debootstrap,
and takes 20 minutes. Any arguments are passed to its pytest, in which case only this guest runs.
"""

import compileall
import gzip
import os
import platform
import re
import shutil
import stat
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.guest.disk import make_disk
from tests.support.machine import boot_skip_reason, debian_root

ROOT = Path(__file__).parents[2]
CACHE = ROOT / ".guest"
INITRAMFS_TIMEOUT = "20m"
SERVICE_TIMEOUT = "1h"
MEMORY_MIB = 1024
ACCELERATOR = "tcg"  # Software emulation works anywhere; TASKD_GUEST_ACCELERATOR=kvm is faster where available.
SKIPPED = 77  # Exit code if the guest cannot run here.
# Only what the tests and taskd's runners import; other development dependencies would bloat the initramfs.
PACKAGES = ("msgspec", "click", "pytest", "_pytest", "pluggy", "iniconfig", "packaging", "pytest_asyncio", "pygments",
            "typing_extensions.py", "uvloop", "blake3", "py.py")  # fmt: skip
UNNEEDED = ("test", "idlelib", "tkinter", "ensurepip", "turtledemo", "site-packages")
# The Debian users and groups that the tests use.
USERS = "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/sh\n"
GROUPS = "root:x:0:\nnogroup:x:65534:\n"

INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
mount -t tmpfs -o mode=1777 tmpfs /tmp
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mkdir -p /var && ln -s /tmp /var/tmp
ln -s /proc/self/fd /dev/fd; ln -s /proc/self/fd/1 /dev/stdout; ln -s /proc/self/fd/2 /dev/stderr
echo "the guest has booted"
export PATH=/bin HOME=/root PYTHONDONTWRITEBYTECODE=1
cd /taskd
{python} -P -c 'import sys; sys.path.append("/taskd"); from tests.guest.inside import main; main()'
echo "{mark} $?"
poweroff -f
"""
_ESCAPE = re.compile(r"\x1b(\[[0-9;?]*[a-zA-Z]|c)")  # Escape sequences with which the firmware clears the screen.
MARK = "THE TESTS OF THE GUEST ENDED WITH"


class GuestUnavailable(Exception):
    """The guest cannot run on this machine."""


def main() -> int:
    """Build and boot the guests. Return the tests' exit code, or SKIPPED if a guest cannot run here."""
    try:
        qemu = _require_program("qemu-system-x86_64", "qemu-system-x86")
        busybox = _require_program("busybox", "busybox-static")
        kernel = _find_kernel()
    except GuestUnavailable as error:
        print(f"skipped: {error}")
        return SKIPPED
    with tempfile.TemporaryDirectory(prefix="taskd-guest-") as directory:
        arguments = " ".join(sys.argv[1:])
        if not arguments and (
            code := _boot(qemu, kernel, INITRAMFS_TIMEOUT, ["-initrd", str(_build_initramfs(Path(directory), busybox))])
        ):
            return code
        debian = boot_skip_reason() or debian_root()
        if isinstance(debian, str):
            print(f"skipped the installed service tests: {debian}")
            return SKIPPED
        image = make_disk(Path(directory), debian, MARK, arguments)
        # Debian's cloud kernel needs no module for this kind of disk.
        disk = [
            "-drive",
            f"file={image},format=raw,if=none,id=disk,cache=unsafe",
            "-device",
            "nvme,drive=disk,serial=1",
        ]
        return _boot(qemu, kernel, SERVICE_TIMEOUT, disk, "root=/dev/nvme0n1 rw rootwait systemd.unit=tests.service")


def _require_program(name: str, package: str) -> str:
    found = shutil.which(name)
    if found is None:
        raise GuestUnavailable(f"{name} not found: apt install {package}")
    return found


def _find_kernel() -> Path:
    """Return the guest kernel, downloading it if needed. Raises GuestUnavailable."""
    if platform.machine() != "x86_64":
        raise GuestUnavailable(f"this machine is {platform.machine()}, the guest is x86_64")
    configured = os.environ.get("TASKD_GUEST_KERNEL")
    if configured:
        return Path(configured)
    found = sorted(CACHE.glob("*/boot/vmlinuz-*"))
    if found:
        return found[-1]
    CACHE.mkdir(exist_ok=True)
    try:
        dependencies = _output("apt-cache", "depends", "linux-image-cloud-amd64")
        package = re.search(r"Depends: (linux-image-\S+)", dependencies)
        if package is None:
            raise GuestUnavailable("apt cannot find linux-image-cloud-amd64: specify a kernel in TASKD_GUEST_KERNEL")
        _output("apt-get", "download", package[1], directory=CACHE)
        (deb,) = CACHE.glob("linux-image-*.deb")
        _output("dpkg-deb", "-x", str(deb), str(CACHE / "kernel"))
        deb.unlink()
    except (OSError, subprocess.CalledProcessError) as error:
        raise GuestUnavailable(f"cannot download a kernel ({error}): specify one in TASKD_GUEST_KERNEL") from None
    return next(CACHE.glob("*/boot/vmlinuz-*"))


def _output(*command: str, directory: Path | None = None) -> str:
    return subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True, timeout=300).stdout


# -- The initramfs -----------------------------------------------------------------------------------------------------


def _build_initramfs(directory: Path, busybox: str) -> Path:
    root = directory / "root"
    for name in ("bin", "dev", "etc", "proc", "sys", "tmp", "root", "taskd"):
        (root / name).mkdir(parents=True)
    shutil.copy(busybox, root / "bin/busybox")
    (root / "etc/passwd").write_text(USERS)
    (root / "etc/group").write_text(GROUPS)
    python = _add_python(root)
    for name in ("taskd", "tests"):
        shutil.copytree(ROOT / name, root / "taskd" / name, ignore=shutil.ignore_patterns(*UNNEEDED), symlinks=True)
    # Compiling in the guest would take minutes.
    compileall.compile_dir(root, quiet=2, stripdir=str(root), prependdir="/")
    init = root / "init"
    init.write_text(INIT.format(python=python, mark=MARK))
    init.chmod(0o755)
    archive = directory / "initramfs.gz"
    with gzip.open(archive, "wb", compresslevel=1) as file:
        for part in _cpio(root):
            file.write(part)
    return archive


def _add_python(root: Path) -> str:
    """Copy this Python and its shared libraries to the same paths under `root`, and return the interpreter's path."""
    python = Path(sys.executable).resolve()
    stdlib = Path(sysconfig.get_path("stdlib")).resolve()
    packages = Path(sysconfig.get_path("purelib"))
    _copy(python, root)
    shutil.copytree(
        stdlib, _guest_path(root, stdlib), ignore=shutil.ignore_patterns(*UNNEEDED, "config-*", "*.a"), symlinks=True
    )
    # Outside a virtual environment, Debian's Python searches dist-packages instead of site-packages.
    base_packages = _output(str(python), "-c", "import sysconfig; print(sysconfig.get_path('purelib'))").strip()
    target = _guest_path(root, Path(base_packages))
    target.mkdir(parents=True, exist_ok=True)
    for name in PACKAGES:
        source = packages / name
        if source.is_dir():
            shutil.copytree(source, target / name, symlinks=True)
        elif source.exists():
            shutil.copy(source, target / name)
    for metadata in packages.glob("pytest*.dist-info"):  # pytest finds its plugins through this metadata.
        if not metadata.name.startswith(("pytest_xdist", "pytest_timeout")):
            shutil.copytree(metadata, target / metadata.name)
    (target / "taskd.pth").write_text("/taskd\n")
    # Inspect the originals of the standard modules, because they may find their libraries by a relative RPATH.
    libraries = {python, *stdlib.glob("lib-dynload/*.so"), *target.rglob("*.so*")}
    for library in libraries:
        for needed in re.findall(r"(?:=> )?(/\S+) \(0x", _output("ldd", str(library))):
            if not _guest_path(root, path := Path(os.path.normpath(needed))).exists():
                _copy(path, root)
    return str(python)


def _copy(path: Path, root: Path) -> None:
    target = _guest_path(root, path)
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(path, target)
    # The task user must be able to run these programs too.
    for directory in target.relative_to(root).parents:
        (root / directory).chmod(0o755)


def _guest_path(root: Path, path: Path) -> Path:
    return root / path.relative_to("/")


def _cpio(root: Path) -> Iterator[bytes]:
    """Yield the tree as a cpio archive in the newc format, which the kernel unpacks."""
    for number, path in enumerate([root, *sorted(root.rglob("*"))], 1):
        status = path.lstat()
        content = b""
        if stat.S_ISLNK(status.st_mode):
            content = os.fsencode(os.readlink(path))
        elif stat.S_ISREG(status.st_mode):
            content = path.read_bytes()
        name = os.fsencode(path.relative_to(root)) + b"\0"
        # Preserve the mtime: a .pyc file is used only if its source's mtime matches.
        yield _padded(_cpio_header(number, status.st_mode, int(status.st_mtime), len(content), len(name)) + name)
        yield _padded(content)
    yield _padded(_cpio_header(0, 0, 0, 0, 11) + b"TRAILER!!!\0")


def _cpio_header(number: int, mode: int, mtime_s: int, size: int, name_size: int) -> bytes:
    fields = (number, mode, 0, 0, 1, mtime_s, size, 0, 0, 0, 0, name_size, 0)
    return b"070701" + b"".join(b"%08X" % field for field in fields)


def _padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % 4)


# -- The guest ---------------------------------------------------------------------------------------------------------


def _boot(qemu: str, kernel: Path, timeout: str, devices: list[str], parameters: str = "") -> int:
    accelerator = os.environ.get("TASKD_GUEST_ACCELERATOR", ACCELERATOR)
    command = [
        "timeout", "--verbose", "--foreground", "--kill-after=10s", timeout,
        qemu, "-accel", accelerator, "-cpu", "Nehalem", "-m", str(MEMORY_MIB), "-smp", "2", "-nographic", "-no-reboot",
        "-nodefaults", "-serial", "stdio", "-kernel", str(kernel), *devices,
        "-append", f"console=ttyS0 quiet loglevel=2 panic=-1 mitigations=off {parameters}",
    ]  # fmt: skip
    code = 1
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as guest:
        assert guest.stdout is not None
        for raw in guest.stdout:
            line = _ESCAPE.sub("", raw.decode(errors="replace")).rstrip()
            if line.startswith(MARK):
                code = int(line.split()[-1])
            else:
                print(line, flush=True)
    if code and guest.returncode:
        print(f"the guest exited with {guest.returncode}")
    return code


if __name__ == "__main__":
    sys.exit(main())
