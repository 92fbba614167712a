"""taskd dashboard: view the cluster in a browser."""

import asyncio
import os
import select
import signal
import socket
import sys
import tempfile
import webbrowser
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import click

from taskd.cli.output import warn
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.errors import TaskdError

SSH_EXAMPLE = "ssh -L 7799:127.0.0.1:7799 lab1 taskd dashboard --port 7799 --no-open"
READER_CHECK_S = 1.0  # How often to check whether stdout still has a reader.


@click.command(
    "dashboard",
    epilog=f"\b\nExamples:\n  taskd dashboard\n\nFrom a laptop without taskd:\n\n\b\n  {SSH_EXAMPLE}",
)
@click.option("--port", type=click.IntRange(1024, 65535), help="Port on 127.0.0.1. Default: a free one.")
@click.option("--no-open", is_flag=True, help="Only print the address.")
@pass_session
def dashboard(session: Session, port: int | None, no_open: bool) -> None:
    """Show tasks, machines and failures in the browser, until you press Ctrl-C.

    Only your own browser on this machine can connect. The dashboard acts with your permissions.
    """
    if sys.platform != "linux":  # Only Linux reports which user owns a TCP connection.
        raise TaskdError(f"the dashboard runs on Linux only. On another computer:\n  {SSH_EXAMPLE}")
    session.call(endpoints.cluster())  # Report a missing daemon or a bad token here, not in the browser.
    asyncio.run(_serve(session, port or 0, should_open_browser=not no_open))


async def _serve(session: Session, port: int, should_open_browser: bool) -> None:
    """Serve the dashboard until SIGINT or SIGTERM arrives, or stdout loses its reader. Port 0 means any free port."""
    from taskd.client.files.task_files import TaskFiles
    from taskd.dashboard.gateway import Gateway
    from taskd.dashboard.session import CODE_TTL_S

    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signal_number, stop.set)
    gateway = Gateway(session.for_asyncio(), TaskFiles(session.transport), warn)
    await gateway.open(port)
    cleanup = ExitStack()
    try:
        address = gateway.new_address()
        click.echo(address)
        sys.stdout.flush()
        if should_open_browser and not (_has_display() and await _open_browser(address, cleanup)):
            command = _ssh_command(gateway.port)
            click.echo(f"To view it on another computer, run this there, then open the address:\n  {command}", err=True)
        click.echo(
            f"The address is valid for {CODE_TTL_S:.0f} s. If you open it later, a new one appears here.", err=True
        )
        click.echo("Ctrl-C stops the dashboard.", err=True)
        while not stop.is_set() and not _is_stdout_reader_gone():
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), READER_CHECK_S)
    finally:
        cleanup.close()
        await gateway.close()
    click.echo("\nThe dashboard has stopped.", err=True)


async def _open_browser(address: str, cleanup: ExitStack) -> bool:
    """Open the address in a browser, and return whether that worked.

    The address contains a login code, and any user can read a process's arguments, so the browser is given a private
    file that redirects to the address. Closing `cleanup` deletes that file.
    """
    from taskd.dashboard.session import CODE_TTL_S

    try:
        page = cleanup.enter_context(_redirect_page(address))
    except OSError as error:
        warn(f"no browser was started, because its start page cannot be written: {error.strerror}")
        return False
    asyncio.get_running_loop().call_later(CODE_TTL_S, cleanup.close)
    return await asyncio.to_thread(webbrowser.open, page.as_uri())


@contextmanager
def _redirect_page(address: str) -> Iterator[Path]:
    """Yield a temporary HTML file, readable only by this user, that redirects to the dashboard's `address`.

    The browser is started on this file, so that the login code in the address does not appear in a command line. Raises
    OSError.
    """
    # Browsers from Snap packages can read neither /tmp nor hidden directories.
    home = os.path.expanduser("~")
    directory = home if os.access(home, os.W_OK) else None
    descriptor, name = tempfile.mkstemp(prefix="taskd-dashboard-", suffix=".html", dir=directory)
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(f'<!doctype html><meta http-equiv="refresh" content="0;url={address}"><title>taskd</title>\n')
        yield Path(name)
    finally:
        Path(name).unlink(missing_ok=True)


def _has_display() -> bool:
    """Whether the user would see a browser started on this machine."""
    return "SSH_CONNECTION" not in os.environ and any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def _ssh_command(port: int) -> str:
    """Return the ssh command that forwards the port to the user's computer."""
    from taskd.dashboard.socket_owner import user_name

    # SSH_CONNECTION is "client_address client_port server_address server_port".
    *_, host, ssh_port = os.environ.get("SSH_CONNECTION", f"{socket.gethostname()} 22").split()
    option = "" if ssh_port == "22" else f"-p {ssh_port} "
    return f"ssh -N {option}-L {port}:127.0.0.1:{port} {user_name(os.geteuid())}@{host}"


def _is_stdout_reader_gone() -> bool:
    """Whether the other end of stdout is closed. No signal arrives when `ssh HOST taskd dashboard` exits."""
    poller = select.poll()
    poller.register(sys.stdout.fileno(), 0)  # poll reports errors and hang-ups even with an empty event mask.
    return bool(poller.poll(0))
