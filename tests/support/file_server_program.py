"""The file server of a forked daemon, with the daemon's time scale and steppable jobs."""

from taskd.fileserver import main as file_server
from tests.support import passes, timing


def main(arguments):
    timing.apply_scale()
    passes.allow_stepping()
    file_server.main(arguments)
