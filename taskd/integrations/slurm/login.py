"""Captures a login shell's environment, for jobs with --export=NONE."""

import os
import pwd
import subprocess
import sys
import tempfile

LOGIN_TIMEOUT_S = 120  # like Slurm's GetEnvTimeout at large sites
FALLBACK_SHELL = "/bin/bash"


def login_environment() -> dict[str, str]:
    """Return the variables that the user's login shell exports. Exits with an error if the shell fails."""
    shell = _login_shell()
    # Write the variables to a file, because profiles print greetings and start programs that keep pipes open.
    with tempfile.NamedTemporaryFile() as file:
        try:
            subprocess.run(
                ["-" + os.path.basename(shell), "-c", f"/usr/bin/env -0 > '{file.name}'"],  # Dash: a login shell.
                executable=shell,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                timeout=LOGIN_TIMEOUT_S,
                check=True,
            )
        except (OSError, subprocess.SubprocessError) as error:
            sys.exit(f"taskd: the login shell {shell} failed ({error}): fix your profile, or use --export=ALL")
        pairs = (os.fsdecode(assignment).partition("=") for assignment in file.read().split(b"\0"))
        return {name: value for name, _, value in pairs if name}


def _login_shell() -> str:
    """Return the user's login shell, or bash if the user is unknown or has no real shell."""
    try:
        shell = pwd.getpwuid(os.getuid()).pw_shell
    except KeyError:
        return FALLBACK_SHELL
    return shell if shell.endswith("sh") else FALLBACK_SHELL  # Service accounts have nologin.
