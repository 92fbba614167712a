"""taskd reload: make this machine's daemons reload their settings and handlers."""

from __future__ import annotations

import click

from taskd.cli.output import clean, note, warn
from taskd.cli.session import Session, daemon_beside, pass_session
from taskd.client import endpoints
from taskd.util.system.paths import ROLE_SOCKET_NAMES, answers


@click.command("reload")
@pass_session
def reload(session: Session) -> None:
    """Reload the settings, key, certificate and Python handlers of this machine's daemons.

    Administrators only. Lists the changed settings that need a restart.

    Returns once the new code is accepting calls. Running calls finish with the old code. If the new code cannot be
    imported, the old code stays in use, and the exit code is 1.
    """
    answers_by_daemon = [session.ask(endpoints.reload())]
    for role in () if session.transport.is_remote else ROLE_SOCKET_NAMES:
        other = daemon_beside(session.transport.path, role)
        if other is not None and answers(other.transport.path):
            with other:
                answers_by_daemon.append(other.ask(endpoints.reload()))
    errors = [error for answer in answers_by_daemon for error in answer["errors"]]
    keys = dict.fromkeys(key for answer in answers_by_daemon for key in answer.get("needs_restart", ()))
    if keys:
        # Only a warning: an error would abort every handler deployment and key rotation.
        warn(clean(f"these changed settings need a restart: {', '.join(keys)}"))
    if errors:
        raise click.ClickException("\n".join(map(clean, dict.fromkeys(errors))))
    note("reloaded the rest" if keys else "reloaded")
