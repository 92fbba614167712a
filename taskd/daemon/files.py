"""The daemon's side of task file transfer. The file server process moves the data: see fileserver/main.py."""

from pathlib import Path

from taskd.config.settings import Config
from taskd.daemon.archive_access import ArchiveAccess
from taskd.daemon.archive_deletion import ArchiveDeletion
from taskd.daemon.file_server_monitor import FileServerMonitor
from taskd.daemon.file_transfers import FileTransfers
from taskd.protocol.messages import NodeInfo


class Files:
    """Groups the daemon components that work with the archives in `directory`."""

    def __init__(self, directory: Path, api_socket: str, config: Config, node: NodeInfo, gid: int | None) -> None:
        """`gid` is the group of files.sock. Raises ConfigError."""
        self.server = FileServerMonitor(directory, api_socket, config, node, gid)
        self.access = ArchiveAccess(self.server)
        self.deletion = ArchiveDeletion(self.server, self.access)
        self.transfers = FileTransfers(self.server.socket)
