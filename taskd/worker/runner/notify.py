"""Converts a `notify` task into a command, so that it runs with the same privileges as its owner's commands."""

import os

import msgspec
from msgspec.structs import replace

from taskd.core.effects import LaunchRequest
from taskd.util.system import subprograms
from taskd.worker.runner.http_processes import TRUST_VARIABLES


def as_command(request: LaunchRequest) -> LaunchRequest:
    """Turn a notification task into an ordinary command that runs taskd/integrations/notify/main.py.

    The recipient's address is passed on stdin, because other processes can read arguments and environment variables.
    """
    spec = request.spec
    variables = {name: os.environ[name] for name in TRUST_VARIABLES if name in os.environ}
    if authorities := variables.get("SSL_CERT_FILE") or variables.get("SSL_CERT_DIR"):
        variables["REQUESTS_CA_BUNDLE"] = authorities
    variables["PYTHONNOUSERSITE"] = "1"  # Tasks may be able to write modules into this user's home directory.
    variables["NETRC"] = os.devnull  # Otherwise `requests` would send the passwords in ~/.netrc.
    job = {"notification": spec.notify, "subject": msgspec.Raw(spec.params)}
    argv = tuple(subprograms.command("notify"))
    return LaunchRequest(
        request.key, replace(spec, argv=argv, env=spec.env | variables, input=msgspec.json.encode(job))
    )
