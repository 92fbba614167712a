"""Human-friendly terminal output for `taskd start`: the current leader, suggested commands, and errors.

Services, files and pipes get the full log instead (logs.py), as does a terminal with --log-level debug.
"""

import logging
from collections.abc import Mapping
from typing import IO

from taskd.daemon.logs import escape

Fields = Mapping[str, object]

LEADING_MESSAGE = """{name} leads cluster "{cluster}". Ctrl-C stops it. In another terminal:
  taskd run -- hostname           run a command
  taskd status                    see machines and tasks
  taskd key show --role worker    add a machine: run `taskd key import` there,
                                  paste the key, then taskd start --role worker"""
OTHER_CLUSTER_MESSAGE = """Another cluster is running at {address}. To join it, press Ctrl-C here, then:
  taskd key show --role worker    run this on that machine
  taskd key import --force        run this here, and paste the key
  taskd start --role worker"""

SHARED_MACHINE_MESSAGE = """Another user also runs taskd on this machine. Both use all of its CPUs.
To share one cluster, let systemd run it. See
  docs/how-to/users-and-permissions.md"""
NO_KEY_MESSAGE = """This machine has no cluster key yet. Startup continues once it has one:
  taskd key show --role worker    run this on a machine in the cluster
  taskd key import                run this here in a second terminal"""
WAITING_FOR_CALLS_MESSAGE = (
    "running calls ({calls}) have {seconds} s to finish. Press Ctrl-C again to interrupt them; they will run again"
)
WAITING_FOR_FILES_MESSAGE = (
    "waiting for the files of tasks ({tasks}). Press Ctrl-C again to discard them.\n  {progress}"
)


class ConsoleFormatter(logging.Formatter):
    """Formats log events for humans. Info events without a template are hidden; warnings and errors are shown."""

    def __init__(self, name: str, cluster: str) -> None:
        super().__init__()
        self._names = {"name": name, "cluster": cluster}
        self._templates: dict[str, str] = {
            "leading": LEADING_MESSAGE,
            "joined": "joined {leader}",
            "worker registered": "{worker} is ready for tasks",
            "worker left": "{worker} has stopped",
            "another cluster runs on this network": OTHER_CLUSTER_MESSAGE,
            "another cluster runs on this machine": SHARED_MACHINE_MESSAGE,
            "looking for other schedulers": "looking for other schedulers of this cluster, {seconds} s",
            "waiting for the cluster key": NO_KEY_MESSAGE,
            "stopping": "stopping; commands still running here are interrupted, and will run again",
            "waiting for running calls": WAITING_FOR_CALLS_MESSAGE,
            "waiting for the files of tasks": WAITING_FOR_FILES_MESSAGE,
        }

    def filter(self, record: logging.LogRecord) -> bool:
        return record.levelno > logging.INFO or record.getMessage() in self._templates

    def format(self, record: logging.LogRecord) -> str:
        """Format a log record for a terminal, with its event's template if any, or else as "level: event (fields)"."""
        fields: Fields = getattr(record, "fields", {})
        escaped = {name: escape(str(value)) for name, value in fields.items()}
        event = record.getMessage()
        template = self._templates.get(event)
        if template is not None:
            return template.format_map({**self._names, **escaped})
        details = ", ".join(f"{name} {value}" for name, value in escaped.items() if fields[name])
        text = escape(event) + (f" ({details})" if details else "")
        if record.exc_info:
            text += "\n" + self.formatException(record.exc_info)
        return f"{record.levelname.lower()}: {text}"


def use_console_format(
    handler: logging.StreamHandler[IO[str]], level: str, format: str, name: str, cluster: str
) -> None:
    """Switch the handler to ConsoleFormatter if it writes to a terminal and the full log was not requested."""
    if format == "auto" and level != "debug" and handler.stream.isatty():
        formatter = ConsoleFormatter(name, cluster)
        handler.setFormatter(formatter)
        handler.addFilter(formatter.filter)
