"""Detects drift between the daemon's active settings and its configuration file.

Differences are reported but not applied, because the file may be half edited and a reload also replaces the handlers.
"""

from collections.abc import Callable

from taskd.config.settings import Config, changed_keys
from taskd.errors import DiskUnresponsive, TaskdError
from taskd.protocol.messages import Role
from taskd.util.formats.problem import Problem
from taskd.util.system.path_executor import PathExecutor

CHECK_S = 8.0
INVALID_MESSAGE = "the configuration is not valid; the old one stays in use"
# Sections and keys that only one role uses. Daemons on the same machine share a file but restart separately.
_USED_BY: dict[str, Role] = {
    "worker.": "worker",
    "scheduler.": "scheduler",
    "store.": "scheduler",
    "network.listen": "scheduler",
}


def settings_disk() -> PathExecutor:
    """Create a guard that reads the settings in a thread and reports a problem if their disk hangs."""
    return PathExecutor("the settings or of [worker] handler_path", "the settings cannot be read")


def invalid_file_problem(text: str, error: Exception) -> Problem:
    """Build the problem for an invalid file that would prevent the daemon from restarting."""
    return Problem("configuration", text, "correct it there, then: taskd reload", subject=text, detail=str(error))


class SettingsCheck:
    """Tracks differences between a daemon's active settings and its configuration file.

    Args:
        initial_config: The settings at process start.
        read: Reads the settings. May block, and raises TaskdError or OSError.
    """

    def __init__(self, roles: tuple[Role, ...], initial_config: Config, read: Callable[[], Config]) -> None:
        self._roles = roles
        self._initial_config = initial_config
        self._applied_config = initial_config  # the settings of the last reload
        self._read_config = read
        self._disk = settings_disk()
        self._last_found: list[Problem] = []  # at the last check
        self._listed_problems: list[Problem] = []

    @property
    def needs_restart(self) -> list[str]:
        """The keys that the last reload could not change."""
        _, restart_keys = changed_keys(self._initial_config, self._applied_config)
        return self._relevant_keys(restart_keys)

    def problems(self) -> list[Problem]:
        return [*self._listed_problems, *self._disk.problems()]

    def errors(self) -> list[Problem]:
        """Return the problem for unreadable settings, if there is one."""
        return [problem for problem in self._listed_problems if problem.subject == INVALID_MESSAGE]

    def on_reloaded(self, config: Config) -> None:
        """Record that a reload has applied these settings, and list those that still need a restart."""
        self._applied_config = config
        self._listed_problems = self._last_found = self._differences(config)

    def on_reload_failed(self, error: Exception) -> None:
        """Immediately report that a reload could not read the settings."""
        self._listed_problems = self._last_found = [invalid_file_problem(INVALID_MESSAGE, error)]

    async def run_once(self) -> None:
        """Read the configuration, and list its differences from the active settings as problems."""
        try:
            found = self._differences(await self._disk.run(self._read_config))
        except DiskUnresponsive:
            return
        except (TaskdError, OSError) as error:
            found = [invalid_file_problem(INVALID_MESSAGE, error)]
        # Debounce: report a difference only when seen twice, because a reload or restart usually follows a change.
        previous_subjects = {problem.subject for problem in self._last_found}
        self._listed_problems = [problem for problem in found if problem.subject in previous_subjects]
        self._last_found = found

    def _differences(self, config: Config) -> list[Problem]:
        """Return problems for the changes in `config` that need a restart or a reload."""
        found = []
        _, restart_keys = changed_keys(self._initial_config, config)
        if keys := self._relevant_keys(restart_keys):
            text = f"changed settings need a restart: {', '.join(keys)}"
            advice = "restart taskd there. For the system service: sudo systemctl restart 'taskd@*'"
            found.append(Problem("configuration", text, advice, subject="restart"))
        if keys := self._relevant_keys(changed_keys(self._applied_config, config)[0]):
            text = f"changed settings need a reload: {', '.join(keys)}"
            found.append(Problem("configuration", text, "on that machine: taskd reload", subject="reload"))
        return found

    def _relevant_keys(self, keys: list[str]) -> list[str]:
        """Filter `keys` to those that this daemon's roles use."""
        unused_prefixes = tuple(prefix for prefix, role in _USED_BY.items() if role not in self._roles)
        return [key for key in keys if not key.startswith(unused_prefixes)]
