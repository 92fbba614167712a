"""taskd backup, taskd restore: save a scheduler's state to a file, and restore it."""

import contextlib
import os
from pathlib import Path

import click

from taskd.cli.output import note, print_json, size_text, warn
from taskd.cli.session import Session, pass_session, sibling_daemon_session
from taskd.client import endpoints
from taskd.client.errors import ApiError
from taskd.errors import ConfigError, TaskdError
from taskd.util.system.file_status import path_exists, path_is_file, path_is_symlink


@click.command(
    "backup",
    epilog="""\b
Examples:
  taskd backup /var/backups/taskd-$(date +%F).tar
  taskd backup nightly.tar --force            replaces the previous backup

A backup contains all of a scheduler's state (tasks, results and nodes) as of the time the backup started. It does
not contain the cluster key, or task output other than the last lines, which stays on the workers.""",
)
@click.argument("file", type=click.Path(dir_okay=False))
@click.option("--force", is_flag=True, help="Replace FILE once the new backup is complete.")
@click.option("--json", "as_json", is_flag=True, help="Print a description of the backup as JSON.")
@pass_session
def backup(session: Session, file: str, *, force: bool, as_json: bool) -> None:
    """Write a consistent copy of a scheduler's state to FILE, while it is running."""
    from taskd.util.formats.backup_file import BackupFile
    from taskd.util.system.private_files import sync_directory

    path = Path(file)
    # The backup is verified and then renamed into place, which would replace a symlink, pipe or device.
    if not _is_regular_or_new(file):
        raise ConfigError(f"{file!r} is not a regular file", advice="specify a file name, such as backup.tar")
    if path_exists(path) and not force:
        raise ConfigError(f"{path} already exists; use --force to replace it")
    partial = path.with_name(f".{path.name}.partial")
    try:
        _download_from_scheduler(session, partial)
        with BackupFile(partial) as backup_file:
            backup_file.verify()
        os.replace(partial, path)
        sync_directory(path.parent)
    finally:
        with contextlib.suppress(OSError):
            partial.unlink()
    manifest = backup_file.manifest
    if as_json:
        print_json({name: getattr(manifest, name) for name in manifest.__struct_fields__})
    else:
        click.echo(
            f"{path}: {size_text(manifest.bytes)}, node {manifest.node_id} ({manifest.node_name}) of cluster "
            f"{manifest.cluster}, made {manifest.made}"
        )
        note("the cluster key is not in the backup: store it separately. See `taskd key show --role scheduler`")


def _is_regular_or_new(file: str) -> bool:
    """Whether `file` is a regular file or does not exist yet, rather than stdout, a symlink or a device."""
    if file == "-" or not os.path.basename(file):
        return False
    path = Path(file)
    if path_is_symlink(path):
        return False
    return path_is_file(path) or not path_exists(path)


@click.command(
    "restore",
    epilog="""\b
Examples:
  systemctl stop taskd@scheduler
  taskd key import                  if the key was lost too
  taskd restore /var/backups/taskd-2026-03-01.tar --force
  systemctl start taskd@scheduler

If another scheduler of the cluster is running, you need no backup: start with an empty state directory, and this one
replicates everything from the other.""",
)
@click.argument("file", type=click.Path(dir_okay=False))
@click.option("--state-dir", metavar="D", type=click.Path(file_okay=False), help="Where the scheduler keeps its state.")
@click.option("--key-file", metavar="F", type=click.Path(dir_okay=False), help="Where the scheduler keeps its key.")
@click.option("--force", is_flag=True, help="Move existing state aside.")
@click.option(
    "--new-node", is_flag=True, help="Use a new node ID, because the backed-up node is still running elsewhere."
)
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
def restore(
    file: str, state_dir: str | None, key_file: str | None, *, force: bool, new_node: bool, as_json: bool
) -> None:
    """Restore a backup into the state directory of a stopped scheduler."""
    from taskd.config import settings as config
    from taskd.daemon.admin.restore import require_key, restore_warnings
    from taskd.daemon.admin.restore import restore as restore_backup
    from taskd.util.system import paths

    settings = config.load(None, os.environ, {"node.key_file": key_file} if key_file else {})
    require_key(config.key_path(settings))
    directory = state_dir or settings.node.state_dir or paths.base_directories().state
    restored = restore_backup(Path(file), Path(directory), is_forced=force, is_new_node=new_node)
    missing = restore_warnings(restored.directory, settings)
    manifest = restored.manifest
    if as_json:
        moved_to = None if restored.moved_to is None else str(restored.moved_to)
        print_json(
            {
                "directory": str(restored.directory),
                "node_id": restored.node_id,
                "moved_to": moved_to,
                "missing": missing,
            }
        )
        return
    identity = f"node {restored.node_id}" if restored.node_id else "a new node"
    click.echo(f"restored the state of {manifest.made} into {restored.directory}, as {identity}")
    if restored.moved_to is not None:
        click.echo(f"the previous state is now in {restored.moved_to}")
    for message in missing:
        warn(message)


def _download_from_scheduler(session: Session, partial: Path) -> None:
    """Download the backup to `partial` from this machine's scheduler.

    If the scheduler and the worker are separate daemons, whichever started first owns the default socket. A worker
    rejects the request, which is then retried on the scheduler's socket.
    """
    try:
        _download(session, partial)
    except ApiError as error:
        scheduler = sibling_daemon_session(session.transport.path, "scheduler") if error.code == "conflict" else None
        if scheduler is None:
            raise
        with scheduler:
            _download(scheduler, partial)


def _download(session: Session, partial: Path) -> None:
    """Stream a backup from the daemon into the private temporary file `partial`, and fsync it."""
    try:
        with (
            session.transport.open(endpoints.backup()) as stream,
            open(partial, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file,
        ):
            while chunk := stream.read():
                file.write(chunk)
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        if isinstance(error, TaskdError):
            raise
        raise ConfigError(f"{partial} cannot be written: {error.strerror}") from None
