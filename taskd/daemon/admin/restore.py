"""Restores a backup by installing a verified copy of the database in an unused state directory."""

import contextlib
import os
import secrets
import time
from pathlib import Path

from msgspec import Struct

from taskd.api.server.https import CERTIFICATE_NAME
from taskd.config.settings import Config, key_path, tokens_path
from taskd.daemon.lost_state import clear_state_marker
from taskd.daemon.state_dir import Identity, StateDirectory, read_identity, write_identity
from taskd.errors import Conflict, StoreError
from taskd.store.cluster_name import record_cluster, recorded_cluster
from taskd.store.migrations import obsolete_format_error
from taskd.store.sqlite.online_backup import checkpoint, prepare_restored
from taskd.store.sqlite.schema import MIGRATIONS
from taskd.transport.keyring import load_keys
from taskd.transport.tls import SchedulerKey
from taskd.util.formats.backup_file import BackupFile, Manifest
from taskd.util.system.file_status import path_exists

DATABASE = "taskd.db"
_SUFFIXES = ("", "-wal", "-shm", "-journal")  # The files that make up a SQLite database.


class RestoreResult(Struct, frozen=True):
    """The result of a restore. `moved_to` is the new path of the previous database."""

    manifest: Manifest
    directory: Path
    node_id: int  # 0 if the node gets a new ID at its next start
    moved_to: Path | None


def restore(backup: Path, state_dir: Path, *, is_forced: bool, is_new_node: bool) -> RestoreResult:
    """Restore a backup into a scheduler's state directory, creating the directory if necessary.

    Everything is validated first. An existing database is renamed, never deleted. With `is_new_node`, the node gets a
    new ID at its next start, for when the backed-up node is still in use.

    Raises AlreadyRunning, StoreError, ConfigError, and Conflict if a database exists and `is_forced` is not set.
    """
    with BackupFile(backup) as source, contextlib.ExitStack() as stack:
        manifest = source.manifest
        if MIGRATIONS.is_obsolete(manifest.schema):
            advice = "restore it with the build that made it, or start this scheduler without a backup"
            raise obsolete_format_error(f"the backup {backup}", advice)
        state = stack.enter_context(contextlib.closing(StateDirectory(state_dir, ["scheduler"])))
        directory = state.main
        database = directory / DATABASE
        has_database = path_exists(database)
        identity = read_identity(state, time.time())
        if has_database and not is_forced:
            raise Conflict(
                f"{directory} already holds a scheduler's state: pass --force to move it aside and restore the backup"
            )
        can_replace_node = is_new_node or is_forced
        if identity is not None and identity.node_id != manifest.node_id and not can_replace_node:
            raise Conflict(
                f"{directory} belongs to node {identity.node_id}, but the backup belongs to node {manifest.node_id}: "
                "restore it into another directory, or pass --new-node, or replace the node with --force"
            )
        extracted = _extract_database(source, directory)
        try:
            # SQLite would apply the write-ahead log of a removed database to the new one.
            moved_to = retire_database(database) if _has_files(database) else None
            extracted.replace(database)
            clear_state_marker(directory)
        except OSError as error:
            extracted.unlink(missing_ok=True)
            raise StoreError(f"cannot move {error.filename or extracted} into place: {error.strerror}") from None
        record_cluster(directory, manifest.cluster)
        node_id = 0 if is_new_node else manifest.node_id
        write_identity(state, None if is_new_node else Identity(node_id, manifest.made))
        make_durable(directory, state_dir)
    return RestoreResult(manifest, directory, node_id, moved_to)


def require_key(path: Path) -> None:
    """Raise Conflict if the scheduler key is missing, because the scheduler would generate a new one."""
    keys = load_keys(path)
    if keys is None or not isinstance(keys.current, SchedulerKey):
        raise Conflict(
            f"there is no scheduler key in {path}, and backups do not include it. Workers cannot join without it. Run "
            "`taskd key import` first and paste the key. If the key is lost, "
            "start and stop the scheduler once to create a new one, then import it on all other machines"
        )


def restore_warnings(directory: Path, config: Config) -> list[str]:
    """Return a warning for each thing that this scheduler needs but the backup did not provide."""
    warnings = []
    if (cluster := recorded_cluster(directory)) != config.node.cluster:
        warnings.append(
            f"the backup belongs to the cluster {cluster!r}, but [node] cluster is {config.node.cluster!r}: "
            "change the setting, or the scheduler will refuse to start and explain how to rename the cluster"
        )
    if not any(directory.glob("files/*")):
        warnings.append("backups do not include task files: re-add schedules and resubmit tasks that use --send")
    if config.api.listen and not path_exists(tokens_path(config)):
        warnings.append(
            f"{tokens_path(config)} is missing: copy it back, or create new tokens with `taskd token create`"
        )
    generated_certificate = key_path(config).with_name(CERTIFICATE_NAME)
    if config.api.listen and not config.api.certificate and not path_exists(generated_certificate):
        warnings.append("a new HTTPS certificate will be generated: other machines need new access files")
    return warnings


def _extract_database(source: BackupFile, directory: Path) -> Path:
    """Extract the backup's database into a temporary file in `directory`, verify and sync it, and return its path."""
    extracted = directory / f"restoring-{secrets.token_hex(4)}"
    try:
        with open(extracted, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            source.verify(file)
            file.flush()
            os.fsync(file.fileno())
        prepare_restored(extracted)
    except BaseException as error:
        extracted.unlink(missing_ok=True)
        if isinstance(error, OSError):
            raise StoreError(f"cannot write {extracted}: {error.strerror}") from None
        raise
    return extracted


def retire_database(database: Path) -> Path:
    """Rename a database and its write-ahead log so that it is not opened by mistake. Return the new path."""
    checkpoint(database)
    counter = 1
    while _has_files(target := database.with_name(f"{database.name}.before-restore-{counter}")):
        counter += 1
    for suffix in reversed(_SUFFIXES):
        with contextlib.suppress(FileNotFoundError):
            os.rename(f"{database}{suffix}", f"{target}{suffix}")
    return target


def _has_files(database: Path) -> bool:
    return any(os.path.exists(f"{database}{suffix}") for suffix in _SUFFIXES)


def make_durable(directory: Path, state_dir: Path) -> None:
    """Fsync `directory` so that renames survive a crash. As root, also chown its files to the owner of `state_dir`."""
    # Use a descriptor, not a path: the daemon's user owns the directory and could swap a path for a symlink.
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if os.geteuid() == 0:
            owner = state_dir.stat()
            os.fchown(descriptor, owner.st_uid, owner.st_gid)
            for name in os.listdir(descriptor):
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=descriptor, follow_symlinks=False)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
