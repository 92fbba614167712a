"""Forwards a local port to a task while a command runs, for `--port`."""

from taskd.cli.output import sanitize, warn
from taskd.cli.session import Session
from taskd.client.interactive.port import PortForwarder


def forward_port(session: Session, task_id: str, port: int = 0, *, has_terminal: bool = False) -> PortForwarder:
    """Start forwarding a local port to the task's machine in the background, and print the local address.

    `port` is the port on that machine. 0 means the port that was assigned to the task for `taskd run --port`.
    """

    def report(text: str) -> None:
        warn(sanitize(text) + ("\r" if has_terminal else ""))  # A raw terminal needs CRLF.

    def on_listening(local_port: int, worker: str) -> None:
        address = f"http://127.0.0.1:{local_port}/"
        if port:
            caveat = "Its tasks share their ports, so another task's server may respond"
            report(f"{address} forwards to port {port} of the machine {worker}. {caveat}")
        else:
            report(f"{address} forwards to the port of the task on {worker}")

    forwarder = PortForwarder(session.transport, task_id, on_listening, report, port)
    forwarder.start()
    return forwarder
