"""taskd reload: make this machine's daemons reload their settings and handlers."""

import click

from taskd.cli.output import note, sanitize, warn
from taskd.cli.session import Session, pass_session, sibling_daemon_session
from taskd.client import endpoints
from taskd.util.system.paths import ROLE_SOCKET_NAMES, is_listening


@click.command("reload")
@pass_session
def reload(session: Session) -> None:
    """Reload the settings, key, certificate and Python handlers of this machine's daemons.

    Administrators only. Lists the changed settings that need a restart.

    Returns once the new code is accepting calls. Running calls finish with the old code. If the new code cannot be
    imported, the old code stays in use, and the exit code is 1.
    """
    responses = [session.call(endpoints.reload())]
    for role in () if session.transport.is_remote else ROLE_SOCKET_NAMES:
        other = sibling_daemon_session(session.transport.path, role)
        if other is not None and is_listening(other.transport.path):
            with other:
                responses.append(other.call(endpoints.reload()))
    errors = [error for response in responses for error in response["errors"]]
    keys = dict.fromkeys(key for response in responses for key in response.get("needs_restart", ()))
    if keys:
        # Only a warning: an error would abort every handler deployment and key rotation.
        warn(sanitize(f"these changed settings need a restart: {', '.join(keys)}"))
    if errors:
        raise click.ClickException("\n".join(map(sanitize, dict.fromkeys(errors))))
    note("reloaded the rest" if keys else "reloaded")
