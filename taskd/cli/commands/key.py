"""taskd key: manage the shared secret that joins machines into one cluster."""

import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from taskd.cli.deploy_console import interactive_fleet
from taskd.cli.output import note, print_json
from taskd.cli.parameters import DURATION
from taskd.errors import ConfigError
from taskd.util.system.file_status import path_exists

if TYPE_CHECKING:
    from taskd.transport.keyring import Keys

_RELOAD_ADVICE = "make the daemons on this machine reload the key: taskd reload"
_RESTART_ADVICE = "if taskd runs on this machine, restart it"  # A reload rejects another cluster's key.


def _key_path(key_file: str | None) -> Path:
    """Return the key path: `key_file` if given, else from the settings or the default. Raises ConfigError."""
    from taskd.config import settings

    return Path(key_file) if key_file else settings.key_path(settings.load())


_ROLE_TYPE = click.Choice(["worker", "scheduler"])
_key_file_option = click.option(
    "--key-file",
    "path",
    metavar="F",
    type=click.Path(dir_okay=False),
    callback=lambda ctx, param, key_file: _key_path(key_file),
    help="The key file.",
)


@click.group("key")
def key() -> None:
    """Create, show, import or replace the cluster key.

    The first scheduler creates the key. A machine without a scheduler needs only the worker key: a stolen worker key
    cannot be used to impersonate a scheduler.
    """


@key.command(
    "show",
    epilog="""\b
Example, to add a worker from the scheduler's machine:
  taskd key show --role worker | ssh other taskd key import""",
)
@click.option(
    "--role",
    type=_ROLE_TYPE,
    default="worker",
    show_default=True,
    help="The role of the machines that will use the key.",
)
@_key_file_option
def show(role: str, path: Path) -> None:
    """Print the key that other machines need. Keep it secret."""
    keys = _require_keys(path)
    if role == "scheduler" and keys.role == "worker":
        raise ConfigError(f"{path} contains a worker key; only machines with a scheduler have the scheduler key")
    role_keys = keys.for_workers() if role == "worker" else keys
    click.echo(role_keys.text)
    note(f"cluster {keys.current.fingerprint}; on the other machine: taskd key import")


@key.command("create", epilog="\b\nExample, for a container secret:\n  taskd key create --key-file cluster.key")
@_key_file_option
def create(path: Path) -> None:
    """Create the key of a new cluster in advance. Otherwise the first scheduler creates it."""
    from taskd.transport.tls import SchedulerKey

    if path_exists(path):
        raise ConfigError(f"{path} already exists. To replace the key of a cluster: taskd key rotate")
    new_key = SchedulerKey.generate()
    new_key.save(path)
    note(f"the key of cluster {new_key.fingerprint} is in {path}")


@key.command("fingerprint")
@_key_file_option
@click.option("--json", "as_json", is_flag=True, help="Print the fingerprints as JSON.")
def fingerprint(path: Path, as_json: bool) -> None:
    """Show which key this machine has, without printing the key."""
    from taskd.util.formats.values import format_instant

    keys = _require_keys(path)
    if as_json:
        previous = None
        if keys.previous is not None:
            previous = {"fingerprint": keys.previous.fingerprint, "accepted_until": keys.until_utc}
        print_json({"role": keys.role, "fingerprint": keys.current.fingerprint, "previous": previous})
        return
    click.echo(f"{keys.role} key of cluster {keys.current.fingerprint}")
    if keys.previous is not None:
        validity = "expired since" if time.time() >= keys.until_utc else "accepted until"
        click.echo(f"previous key {keys.previous.fingerprint}, {validity} {format_instant(keys.until_utc)}")


@key.command(
    "import",
    epilog="""\b
Examples:
  taskd key import              # and paste it
  taskd key import < key.txt""",
)
@click.option("--role", type=_ROLE_TYPE, help="Store only the key for this role.")
@_key_file_option
@click.option("--force", is_flag=True, help="Replace an existing key.")
@click.argument("words", nargs=-1, metavar="")
def import_key(role: str | None, path: Path, force: bool, words: tuple[str, ...]) -> None:
    """Store a key from another machine, read from standard input.

    A newer key for the same cluster, created there by `taskd key rotate`, replaces the current one.
    """
    from taskd.install.key_file import store_key
    from taskd.transport.keyring import parse_keys

    if words:
        raise click.UsageError(
            "run `taskd key import` without arguments, then paste the key: others can read your command line"
        )
    if sys.stdin.isatty():
        text = click.prompt("Paste the key, and press Enter (it is not shown)", hide_input=True, err=True)
    else:
        text = sys.stdin.read(1 << 16)
    keys = parse_keys(text)
    if role == "worker":
        keys = keys.for_workers()
    if role == "scheduler" and keys.role == "worker":
        raise ConfigError("this is a worker key; on a scheduler's machine run `taskd key show --role scheduler`")
    had_key = path_exists(path)
    if force:
        keys.save(path, force=True)
    elif not store_key(path, keys):
        click.echo(f"{path} already has the key of cluster {keys.current.fingerprint}")
        return
    click.echo(f"stored the {keys.role} key of cluster {keys.current.fingerprint} in {path}")
    if had_key:
        note(_RESTART_ADVICE if force else _RELOAD_ADVICE)


@key.command(
    "rotate",
    epilog="""\b
Examples, on a scheduler's machine:
  taskd key rotate              for machines added with `taskd node add`
  taskd key rotate --grace 0    if the key was stolen

\b
For each machine that was added manually:
  taskd key show --role worker | ssh other 'taskd key import && taskd reload'""",
)
@click.option(
    "--grace",
    type=DURATION,
    metavar="D",
    help="How long the current key is still accepted.  [default: [node] key_grace]",
)
@click.option("--only-here", "is_only_here", is_flag=True, help="Do not copy the new key to other machines.")
@click.option("--key-file", "given", metavar="F", type=click.Path(dir_okay=False), help="Change only this file.")
def rotate(grace: float | None, is_only_here: bool, given: str | None) -> None:
    """Create a new cluster key, and keep accepting the current one for a grace period.

    Machines added with `taskd node add` receive the new key over ssh. Once all have it, the grace period ends
    immediately. If one is offline, run the command again later.

    During the grace period, machines with either key can connect. Afterwards, machines without the new key are
    rejected. With --grace 0, the old key stops working on reload.
    """
    from taskd.install.deploy.inventory import inventory_path

    if is_only_here or given or not path_exists(inventory_path()):
        _rotate_file(_key_path(given), grace)
        if not is_only_here and "SUDO_USER" in os.environ:
            note("if you added machines with `taskd node add`, now run `taskd key rotate` without sudo")
        return
    with interactive_fleet() as fleet:
        from taskd.install.deploy.rotate import rotate_everywhere

        rotate_everywhere(fleet, grace)


def _rotate_file(path: Path, grace: float | None) -> None:
    """Write a new cluster key to this machine's key file, and print what to do next.

    The old key stays valid for `grace` seconds. None means the setting [node] key_grace.
    """
    from taskd.config.settings import load
    from taskd.transport.tls import SchedulerKey
    from taskd.util.formats.values import format_instant

    keys = _require_keys(path)
    if keys.role == "worker":
        raise ConfigError(f"{path} contains a worker key: rotate the key on a scheduler's machine")
    now_utc = time.time()
    if len(keys.valid_keys(now_utc)) > 1:
        text = f"the last rotation ends at {format_instant(keys.until_utc)}"
        raise ConfigError(f"{text}: end it first with `taskd key end-grace`, on every machine")
    grace_s = load().node.key_grace if grace is None else grace
    new_keys = keys.rotated_to(SchedulerKey.generate(), float(int(now_utc + grace_s)) if grace_s else None)
    new_keys.save(path, force=True)
    click.echo(f"created the key of cluster {new_keys.current.fingerprint} in {path}")
    validity = f"accepted until {format_instant(new_keys.until_utc)}"
    if not grace_s:
        validity = "no longer accepted by nodes that have loaded the new one"
    click.echo(f"the previous key {keys.current.fingerprint} is {validity}")
    note(f"{_RELOAD_ADVICE}; then on each other machine: taskd key import")


@key.command("end-grace")
@_key_file_option
def end_grace(path: Path) -> None:
    """Stop accepting the previous key now. If it may have been stolen, do this on every machine immediately."""
    keys = _require_keys(path)
    if keys.previous is None:
        click.echo(f"{path} has no previous key")
        return
    keys.without_previous().save(path, force=True)
    click.echo(f"the previous key {keys.previous.fingerprint} was removed")
    note(_RELOAD_ADVICE)


def _require_keys(path: Path) -> Keys:
    from taskd.transport.keyring import load_keys

    keys = load_keys(path)
    if keys is None:
        raise ConfigError(f"no key found in {path}: the first `taskd start --role scheduler` creates one")
    return keys
