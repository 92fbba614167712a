"""Reads settings from a TOML file, the environment and flags, and reports all problems at once."""

import json
import os
import shlex
import stat
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from taskd.config.rules import KEY_MARKER, Rule, did_you_mean
from taskd.errors import ConfigError
from taskd.util.formats.urls import redact_password

FILE_BYTES_MAX = 1 << 20  # A larger file is probably not a configuration file.
# Dots per line. The TOML parser's memory use is quadratic in the number of parts of a dotted key. A valid list of 256
# addresses has 768 dots.
LINE_DOTS_MAX = 2000
REASON_CHARS_MAX = 300
SHOWN_CHARS_MAX = 80  # How much of an invalid value an error shows.
# Variables used by clients, tasks and tests. They are not settings, but a daemon may inherit them.
OTHER_VARIABLES = frozenset({
    "TASKD_ACCESS", "TASKD_ARRAY_ID", "TASKD_ATTEMPT", "TASKD_DEBUG", "TASKD_ERROR_FILE", "TASKD_FAILPOINT",
    "TASKD_FENCE", "TASKD_INDEX", "TASKD_INPUTS", "TASKD_ITEM", "TASKD_PROGRESS_FILE", "TASKD_RESULT_FILE",
    "TASKD_SOCKET", "TASKD_SUPERVISOR", "TASKD_TASK_DIR", "TASKD_TASK_ID", "TASKD_WORKER",
})  # fmt: skip
PROBLEMS_MAX = 20  # Problems reported in one error. More would not help.


class Sources:
    """Collects values by key (`section.name`), and any problems found. Later sources override earlier ones."""

    def __init__(self, settings: Mapping[str, Rule]) -> None:
        self._settings = settings
        self._sections = tuple(dict.fromkeys(_section(key) for key in settings))
        self._values: dict[str, Any] = {}
        self._origins: dict[str, str] = {}
        self._problems: list[tuple[str, str]] = []  # key, text

    def read_file(self, path: Path, must_exist: bool) -> None:
        """Load settings from a TOML file. Errors are collected as problems, not raised."""
        try:
            with path.open("rb") as file:
                raw = file.read(FILE_BYTES_MAX + 1)
                if os.geteuid() == 0 and _is_world_writable(file.fileno()):
                    self._add_problem(
                        "",
                        f"{path}: every user can write to it, and root would use its settings: "
                        f"chmod o-w {shlex.quote(str(path))}",
                    )
        except FileNotFoundError:
            if must_exist:
                self._add_problem("", f"{path}: there is no such file")
            return
        except OSError as error:
            self._add_problem("", f"{path}: cannot be read: {error.strerror or error}")
            return
        if len(raw) > FILE_BYTES_MAX:
            self._add_problem("", f"{path}: is not a configuration file: it has more than {FILE_BYTES_MAX} bytes")
            return
        if any(line.count(b".") > LINE_DOTS_MAX for line in raw.splitlines()):
            self._add_problem("", f"{path}: is not a configuration file: a line has more than {LINE_DOTS_MAX} dots")
            return
        try:
            sections = tomllib.loads(raw.decode("utf-8-sig"))
        # The cause is invalid TOML, invalid UTF-8, or a number with thousands of digits.
        except (ValueError, RecursionError) as error:
            self._add_problem("", f"{path}: is not valid TOML: {_printable(str(error))}")
            return
        self._read_sections(sections, path)

    def _read_sections(self, sections: Mapping[str, object], path: Path) -> None:
        """Read each key of a parsed file, and record a problem for anything that is not a known section."""
        for section, table in sections.items():
            if section not in self._sections:
                self._add_problem(section, f"{path}: {self._unknown_section_message(section)}")
            elif not isinstance(table, dict):
                self._add_problem(section, f"{path}: {section} must be a section: write [{section}] above its keys")
            else:
                for name, value in table.items():
                    self._read_value(f"{section}.{name}", value, str(path), f"[{section}] {name}", is_text=False)

    def read_environment(self, environ: Mapping[str, str]) -> None:
        """Read all TASKD_<SECTION>_<NAME> variables.

        Other TASKD_* variables belong to tasks and clients and are ignored, unless they look like a misspelled setting.
        """
        for variable, text in sorted(environ.items()):
            if not variable.startswith("TASKD_") or variable in OTHER_VARIABLES:
                continue
            section, underscore, name = variable.removeprefix("TASKD_").lower().partition("_")
            if section in self._sections and underscore:
                self._read_value(f"{section}.{name}", text, "the environment", variable, is_text=True)
            elif hint := self._variable_hint(section, name):
                self._add_problem("", f"the environment: {_printable(variable)}: there is no such setting; {hint}")

    def read_flags(self, flags: Mapping[str, object]) -> None:
        """Read values from the command line, by key."""
        for key, value in flags.items():
            self._read_value(key, value, "the command line", key, is_text=isinstance(value, str))

    def section(self, section: str) -> dict[str, Any]:
        return {_name(key): value for key, value in self._values.items() if _section(key) == section}

    def report_conflict(self, values: Mapping[str, object], reason: str) -> None:
        """Report values that are individually valid but conflict with each other."""
        shown = ", ".join(
            f"{key} = {_format_value(value)} ({self._origins.get(key, 'the default')})" for key, value in values.items()
        )
        self._add_problem(next(iter(values)), f"{shown}: {reason}")

    def reject_world_writable(self, key: str, directories: Sequence[str]) -> None:
        """Record a problem for each of these directories that is world-writable, because taskd runs code from them."""
        for path in directories:
            if os.path.exists(path) and _is_world_writable(path):
                self._add_problem(
                    key,
                    f"{key}: every user can write to {path}, and taskd would run it: "
                    f"chmod o-w {shlex.quote(str(path))}",
                )

    def check(self) -> None:
        """Raise ConfigError with one line per problem, if there are any."""
        if not self._problems:
            return
        lines = [text for _, text in self._problems[:PROBLEMS_MAX]]
        if len(self._problems) > PROBLEMS_MAX:
            lines.append(f"and {len(self._problems) - PROBLEMS_MAX} more")
        first_field, _ = self._problems[0]
        raise ConfigError("\n".join(lines), field=first_field or None)

    def _read_value(self, key: str, value: object, origin: str, display_key: str, is_text: bool) -> None:
        """Parse one value. `display_key` is the key as spelled in its source."""
        rule = self._settings.get(key)
        if rule is None:
            self._add_problem(key, f"{origin}: {_printable(display_key)}: there is no such key; {self._key_hint(key)}")
            return
        try:
            self._values[key] = rule.read(rule.from_text(str(value)) if is_text else value)
            self._origins[key] = origin
        except ValueError as error:
            detail = f"; {_printable(str(error), REASON_CHARS_MAX)}" if str(error) else ""
            # In a URL that cannot be parsed, any part may be the password.
            shown = "(not shown)" if key == "store.url" else _format_value(value)
            self._add_problem(key, f"{origin}: {display_key} = {shown}: must be {rule.allowed}{detail}")

    def _add_problem(self, key: str, text: str) -> None:
        self._problems.append((key, text))

    def _key_hint(self, key: str) -> str:
        """Suggest the setting that an unknown key was probably meant to be."""
        section_keys = [_name(known) for known in self._settings if _section(known) == _section(key)]
        hint = did_you_mean(_name(key), section_keys)
        other_sections = self._sections_with(_name(key))
        if not hint and other_sections:
            return f"it belongs in [{other_sections[0]}]"
        return hint or "valid keys are " + ", ".join(section_keys)

    def _variable_hint(self, section: str, name: str) -> str:
        """Suggest a fix for a TASKD_SECTION_NAME variable with a wrong or missing section, or return ""."""
        bare = f"{section}_{name}".rstrip("_")
        if sections := self._sections_with(bare):
            return f"did you mean TASKD_{sections[0].upper()}_{bare.upper()}?"
        return did_you_mean(section, self._sections).replace("did you mean", "did you mean the section") if name else ""

    def _unknown_section_message(self, section: str) -> str:
        """Return the error for an unknown top-level name: a key outside its section, or a misspelled section."""
        sections = self._sections_with(section)
        if sections:
            return f"{section} belongs in a section: write it below [{sections[0]}]"
        hint = did_you_mean(section, self._sections) or "valid sections are " + ", ".join(self._sections)
        return f"[{_printable(section)}]: there is no such section; {hint}"

    def _sections_with(self, name: str) -> list[str]:
        return [_section(key) for key in self._settings if _name(key) == name]


def _is_world_writable(file: int | str) -> bool:
    """Whether every user can change a file or a directory. Raises OSError."""
    status = os.stat(file)
    return bool(status.st_mode & stat.S_IWOTH) and not stat.S_ISCHR(status.st_mode)


def _section(key: str) -> str:
    return key.partition(".")[0]


def _name(key: str) -> str:
    return key.partition(".")[2]


def _format_value(value: object) -> str:
    """Format a value for an error message: one line, truncated, with keys and passwords hidden."""
    text = json.dumps(_without_passwords(value), ensure_ascii=False, default=str)
    return "(a key)" if KEY_MARKER in text else _printable(text)


def _without_passwords(value: object) -> object:
    """Return a setting's value with the passwords in all its strings redacted."""
    if isinstance(value, dict):
        return {name: _without_passwords(part) for name, part in value.items()}
    if isinstance(value, list | tuple):
        return [_without_passwords(part) for part in value]
    return redact_password(value) if isinstance(value, str) else value


def _printable(text: str, chars_max: int = SHOWN_CHARS_MAX) -> str:
    """Escape and truncate untrusted text so that it is safe to print."""
    shown = "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in text)
    return shown if len(shown) <= chars_max else shown[: chars_max - 1] + "…"
