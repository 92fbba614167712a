"""Windows Python under Wine, and a daemon on Linux that it reaches over HTTPS.

The Python and the Wine prefix are cached in the virtual environment, so only the first run installs them.
"""

import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import LOOPBACK, Daemon, free_port
from tests.support.pins import UV_PINS

ROOT = Path(__file__).parent.parent.parent
CACHE_DIR = Path(sys.prefix) / "windows"
TIMEOUT_S = 100


class WindowsPython:
    """Runs Windows Python with this checkout and its dependencies for Windows."""

    def __init__(self, packages: Path, access: Path, directory: Path) -> None:
        self.directory = directory
        self.command = ["wine", str(CACHE_DIR / "python/python.exe")]
        self.env = {
            **wine_environment(),
            "PYTHONPATH": f"{windows_path(ROOT)};{windows_path(packages)}",
            "PYTHONPYCACHEPREFIX": windows_path(CACHE_DIR / "pycache"),
            "WINEPATH": windows_path(CACHE_DIR / "python/Library/bin"),
            "TASKD_ACCESS": windows_path(access),
        }

    def run(self, *args: str, input: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [*self.command, *args],
            env=self.env,
            cwd=self.directory,
            input=input,
            capture_output=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def start(self, *args: str, streams: int = subprocess.PIPE) -> subprocess.Popen[bytes]:
        """Start Python with all three standard streams redirected; under Wine it cannot start with pytest's."""
        return subprocess.Popen([*self.command, *args], env=self.env, stdin=streams, stdout=streams, stderr=streams)

    def taskd(self, *args: str, input: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return self.run("-m", "taskd", *args, input=input)

    def program(self, source: str) -> str:
        """Run a program that must succeed, and return what it prints."""
        (self.directory / "program.py").write_text(source)
        completed = self.run("program.py")
        assert completed.returncode == 0, completed.stderr.decode(errors="replace")
        return completed.stdout.decode().strip()


def windows_path(path: Path) -> str:
    """Convert a path for Wine, which maps the root directory to drive Z."""
    return "Z:" + str(path).replace("/", "\\")


def wine_environment() -> dict[str, str]:
    return {
        "PATH": os.environ["PATH"],
        "HOME": str(CACHE_DIR),
        "LC_ALL": "C.UTF-8",
        "WINEPREFIX": str(CACHE_DIR / "prefix"),
        "WINEDEBUG": "-all",
        # Otherwise Wine offers to download .NET and a browser, and crashes in the WMI queries of `platform`.
        "WINEDLLOVERRIDES": "mscoree,mshtml,wbemprox=",
    }


@pytest.fixture(scope="package")
def wine() -> Iterator[None]:
    """Install Windows Python if necessary, and keep Wine's background processes running."""
    if platform.machine() != "x86_64":
        pytest.skip("Windows Python needs an x86-64 CPU")
    if not shutil.which("wine"):
        pytest.skip("wine is missing: apt install wine wine64")
    if not (CACHE_DIR / "python/python.exe").exists():
        if not shutil.which("micromamba"):
            pytest.skip("micromamba is missing; it is needed to install Windows Python from conda-forge")
        create = ["micromamba", "create", "--yes", "--quiet", "--platform", "win-64", "--prefix", CACHE_DIR / "python"]
        subprocess.run([*create, "--file", Path(__file__).with_name("environment.yml")], check=True)
    (CACHE_DIR / "prefix").mkdir(exist_ok=True)
    # Start the background processes now, or they would inherit a test's pipes and hold them open.
    subprocess.run(["wineserver", "--persistent"], env=wine_environment(), check=False)
    try:
        subprocess.run(["wine", "wineboot"], env=wine_environment(), check=True)
        yield
    finally:
        subprocess.run(["wineserver", "--kill"], env=wine_environment(), check=False)


@pytest.fixture(scope="package")
def packages(wine: None) -> Path:
    """Install the project's dependencies for Windows with uv; pip would evaluate their markers for Linux."""
    install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--only-binary", ":all:", *UV_PINS]
    for_windows = ["--python-platform", "windows", "--python-version", "3.14"]
    subprocess.run(
        [*install, *for_windows, "--target", CACHE_DIR / "packages", "-r", ROOT / "pyproject.toml"], check=True
    )
    return CACHE_DIR / "packages"


@pytest.fixture(scope="package")
def access(wine: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Start a daemon and yield an administrator's access file for it."""
    home = tmp_path_factory.mktemp("daemon")
    config = home / "taskd.toml"
    config.write_text(
        f'[node]\nkey_file = "{home}/key"\n[api]\nlisten = ["127.0.0.1:{free_port()}"]\n'
        '[worker]\nslots = 2\ntask_user = "self"\n'
    )
    daemon = Daemon(home / "node", home / "key", "scheduler,worker", "--config", str(config), env=LOOPBACK)
    daemon.start()
    try:
        create = [sys.executable, "-m", "taskd", "token", "create", "laptop", "--user", "ana", "--role", "admin"]
        subprocess.run([*create, "--output", home / "laptop.access", "--config", config], check=True)
        yield home / "laptop.access"
    finally:
        daemon.stop()


@pytest.fixture
def windows(packages: Path, access: Path, tmp_path: Path) -> WindowsPython:
    return WindowsPython(packages, access, tmp_path)
