"""The nginx and php-fpm setup from docs/how-to/php.md, with different ports and paths and without systemd."""

import glob
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

from tests.support import php_guide
from tests.support.cluster import Daemon, accepts_connections, eventually, free_port, is_listening
from tests.support.package_index import write_files

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
FPM = max(glob.glob("/usr/sbin/php-fpm*"), default=None)
PRODUCTION = php_guide.files("Run it in production")
EVAL_TASK = php_guide.ROOT / "clients/php/tests/Support/EvalTask.php"


def create_project(home: Path) -> Path:
    """Run the guide's installation commands, and add the task type shop.eval, which evaluates its `code` parameter as
    PHP.
    """
    (home / "taskd").symlink_to(php_guide.ROOT)
    env = {**os.environ, "HOME": str(home), "COMPOSER_HOME": str(home / "composer"), "COMPOSER_ALLOW_SUPERUSER": "1"}
    script = f"composer config --global repo.packagist false\n{php_guide.listing('composer init')}"
    subprocess.run(["bash", "-ec", script], cwd=home, env=env, check=True)
    files = php_guide.files("Write a service", "Submit from PHP")
    files["src/EvalTask.php"] = EVAL_TASK.read_text().replace("Taskd\\Tests\\Support", "Acme\\Shop")
    files["service.php"] = files["service.php"].replace(
        "tasks: [", "tasks: ['shop.eval' => Acme\\Shop\\EvalTask::class,"
    )
    return write_files(home / "shop", files)


def run_php(project: Path, daemon: Daemon, code: str, stdin: str = "") -> str:
    """Run PHP code that has a `$client`, and return its output, including any warnings."""
    prelude = "use Taskd\\Submission; require 'vendor/autoload.php'; $client = new Taskd\\Client();"
    command = ["php", "-d", "display_errors=1", "-d", "log_errors=0", "-r", f"{prelude} {code}"]
    env = {**os.environ, "TASKD_SOCKET": str(daemon.socket)}
    result = subprocess.run(command, cwd=project, env=env, input=stdin, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


class Site:
    """A copy of the project with its own servers, next to one worker. nginx logs the task ID of each call."""

    def __init__(self, directory: Path, project: Path, worker: Daemon) -> None:
        self.directory = directory
        self.worker = worker
        self._port = free_port()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        shutil.copytree(project, directory)
        self.write("service.php", (project / "service.php").read_text())
        site = self._localized(PRODUCTION["/etc/nginx/conf.d/shop-tasks.conf"])
        temp_paths = "".join(f"{kind}_temp_path .;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        log = "log_format ids '$http_x_taskd_task_id'; access_log calls ids;"
        user = "user root;" if os.geteuid() == 0 else ""
        self.write("nginx.conf", f"daemon off; pid nginx.pid; {user} events {{}} http {{ {temp_paths} {log} {site} }}")

    def write(self, path: str, text: str) -> None:
        write_files(self.directory, {path: self._localized(text)})

    def start_nginx(self) -> None:
        self._start("nginx", [f"{NGINX}", "-p", str(self.directory), "-c", "nginx.conf", "-e", "nginx.log"])
        eventually(lambda: accepts_connections(self._port))

    def start_fpm(self, *pool_settings: str) -> None:
        """Start php-fpm with extra `pool_settings` lines. A line with a `[name]` replaces the guide's line for that PHP
        setting.
        """
        replaced = re.findall(r"\[.*?\]", " ".join(pool_settings))
        lines = PRODUCTION["/etc/php/shop-tasks.conf"].splitlines()
        kept = [line for line in lines if not any(name in line for name in replaced)]
        self.write("fpm.conf", "\n".join([*kept, f"env[TASKD_SOCKET] = {self.worker.socket}", *pool_settings]))
        self._start("php-fpm", [f"{FPM}", "--nodaemonize", "-R", "--fpm-config", f"{self.directory}/fpm.conf"])
        eventually(lambda: is_listening(self.directory / "fpm.sock"))

    def stop(self, *names: str) -> None:
        """Kill the named servers, or all of them by default."""
        for name in names or tuple(self._processes):
            process = self._processes.pop(name)
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            if name == "php-fpm":  # Its children may briefly keep the socket open.
                eventually(lambda: not is_listening(self.directory / "fpm.sock"))

    def reload_fpm(self) -> None:
        self._processes["php-fpm"].send_signal(signal.SIGUSR2)

    def taskd_service(self, action: str) -> subprocess.CompletedProcess[str]:
        command = ["vendor/bin/taskd-service", action, "service.php"]
        env = {**os.environ, "TASKD_SOCKET": str(self.worker.socket)}
        return subprocess.run(command, cwd=self.directory, env=env, capture_output=True, text=True, check=False)

    def register(self) -> None:
        result = self.taskd_service("register")
        assert (result.returncode, result.stderr) == (0, "")

    def calls(self) -> list[str]:
        return (self.directory / "calls").read_text().splitlines()

    def _start(self, name: str, command: list[str]) -> None:
        self._processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)

    def _localized(self, text: str) -> str:
        text = text.replace(":8765", f":{self._port}").replace("= syslog", f"= {self.directory}/php.log")
        return text.replace("/srv/shop", str(self.directory)).replace("/run/shop-tasks", str(self.directory))
