"""taskd reload: make the daemon of this machine read its settings and handlers again."""

from __future__ import annotations

import os
import signal
import socket
import struct

import click

from taskd.cli.output import note
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints

PEER_CREDENTIALS = struct.Struct("3i")  # process, user, group


@click.command("reload")
@pass_session
def reload(session: Session) -> None:
    """Reload the settings, the key and the Python handlers of this machine's daemon, by sending it SIGHUP.

    Calls that are running finish with the old code. If the new code cannot be imported, the old code stays, and
    `taskd status` shows the error.
    """
    session.ask(endpoints.cluster())  # Raises the usual error if no daemon answers.
    if session.transport.is_remote:
        raise click.UsageError("this works only on the daemon's own machine")
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(session.transport.path)
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size)
    pid = PEER_CREDENTIALS.unpack(credentials)[0]
    if pid <= 1:  # Another container has the daemon, or systemd has opened the socket.
        raise click.ClickException("the daemon's process is not visible here: send SIGHUP to its container or service")
    try:
        os.kill(pid, signal.SIGHUP)
    except PermissionError:
        raise click.ClickException("the daemon runs as another user: sudo systemctl reload 'taskd@*'") from None
    note("the daemon reloads now; `taskd status` shows any problem")
