"""taskd token: remote HTTPS access to this machine's daemon."""

import re
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from taskd.cli.output import instant_text, note, print_json_lines, print_table, warn
from taskd.cli.parameters import DURATION
from taskd.errors import ConfigError
from taskd.util.system.file_status import path_exists

if TYPE_CHECKING:
    from taskd.api.server.tokens import Role, TokenFile
    from taskd.config.settings import Config

_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}")


def _load_settings(ctx: click.Context, param: click.Parameter, path: str | None) -> Config:
    """Callback for --config: load the settings from the given file, or from the default one."""
    from taskd.config.settings import load

    return load(path)


_config_option = click.option(
    "--config",
    "settings",
    metavar="F",
    type=click.Path(dir_okay=False),
    callback=_load_settings,
    help="The configuration file.",
)


@click.group("token")
def token() -> None:
    """Create, list and revoke tokens for HTTPS.

    If `[api] listen` is set, this machine's daemon serves HTTPS, and requires a token. Creating and
    revoking tokens takes effect immediately: no restart is needed.
    """


@token.command(
    "create",
    epilog="""\b
Example:
  taskd token create laptop --user ana --output laptop.access
  scp laptop.access laptop:     # and there:
  taskd list --access laptop.access""",
)
@click.argument("name")
@click.option("--user", help="The user whose tasks it submits. Default: the token's name.")
@click.option(
    "--role",
    type=click.Choice(["user", "admin", "read-only"]),
    default="user",
    show_default=True,
    help="user: manages its own tasks. admin: full access. read-only: cannot change anything.",
)
@click.option("--expires", type=DURATION, metavar="D", help="How long it is valid, such as 90d. Default: no limit.")
@click.option("--url", metavar="URL", help="URL of this daemon for clients. Default: this host and its port.")
@click.option(
    "--output", metavar="F", type=click.Path(dir_okay=False), help="Write the access file here, readable only by you."
)
@_config_option
def create(
    name: str,
    user: str | None,
    role: Role,
    expires: float | None,
    url: str | None,
    output: str | None,
    settings: Config,
) -> None:
    """Create a token, and the file that clients need to use it: URL, fingerprint and token.

    The token is shown only once: this machine stores only its digest. Anyone who can read the file acts as that user.
    """
    from taskd.util.system.private_files import save_private

    if expires == 0:
        raise click.UsageError("--expires 0 would never be valid. For a token that never expires, omit --expires")
    user = user or name
    for description, text in (("a token's name", name), ("a user's name", user)):
        if not _NAME_PATTERN.fullmatch(text):
            raise click.UsageError(
                f"{description} must be up to 63 letters, digits, dots, hyphens, underscores and @: {text!r}"
            )
    url = (url or _default_url(settings)).rstrip("/")
    if not re.fullmatch(r"https://[^\s/\"\\]+", url):
        raise click.UsageError(f"invalid URL {url!r}: expected a URL such as https://head.lan:7711")
    if output is not None and path_exists(Path(output)):
        raise ConfigError(f"{output} already exists: choose another name")

    fingerprint = _certificate_fingerprint(settings)
    now_utc = time.time()
    secret = _token_file(settings).create(name, user, role, now_utc, now_utc + expires if expires else 0.0)
    lines = [f'url = "{url}"', f'token = "{secret}"']
    if fingerprint:
        lines.append(f'fingerprint = "{fingerprint}"')
    if output is None:
        click.echo("\n".join(lines))
        note("keep this in a file that only you can read, and use it with --access F or TASKD_ACCESS=F")
    else:
        try:
            save_private(Path(output), "\n".join(lines), force=False)
        except ConfigError:
            _token_file(settings).revoke(name)
            raise
        click.echo(output)
    _warn_if_unusable(settings)


def _warn_if_unusable(settings: Config) -> None:
    """Warn if no daemon with these settings would accept a new token."""
    from taskd.config.settings import API_PORT_DEFAULT, key_path

    if not settings.api.listen:
        warn(
            "HTTPS is off, so this token cannot be used yet. In taskd.toml, under [api], set listen = "
            f'[":{API_PORT_DEFAULT}"], and restart the daemon'
        )
    elif not path_exists(key_path(settings)):
        warn(
            f"this token is for a daemon with the key {key_path(settings)}, which does not exist. If yours runs with "
            "--key-file, set TASKD_NODE_KEY_FILE to that file, and create the token again"
        )


@token.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@_config_option
def list_tokens(as_json: bool, settings: Config) -> None:
    """List the tokens of this machine's daemon."""
    now_utc = time.time()
    tokens = _token_file(settings).load()
    if as_json:
        print_json_lines(
            {
                "name": token.name,
                "user": token.user,
                "role": token.role,
                "created": token.created_utc,
                "expires": token.expires_utc or None,
                "has_expired": token.has_expired(now_utc),
            }
            for token in tokens
        )
        return
    rows = []
    for token in tokens:
        expiry = instant_text(token.expires_utc, now_utc) if token.expires_utc else "never"
        expiry += " (has expired)" if token.has_expired(now_utc) else ""
        rows.append([token.name, token.user, token.role, instant_text(token.created_utc, now_utc), expiry])
    print_table(["NAME", "USER", "ROLE", "CREATED", "EXPIRES"], rows)


@token.command("revoke")
@click.argument("name")
@_config_option
def revoke(name: str, settings: Config) -> None:
    """Revoke a token immediately."""
    _token_file(settings).revoke(name)
    click.echo(f"revoked {name}")


def _token_file(settings: Config) -> TokenFile:
    from taskd.api.server.tokens import TokenFile
    from taskd.config.settings import tokens_path

    return TokenFile(tokens_path(settings))


def _default_url(settings: Config) -> str:
    """Return the daemon's URL for other machines, as far as the settings determine it."""
    import socket

    from taskd.config.settings import API_PORT_DEFAULT

    host, _, port = (settings.api.listen[0] if settings.api.listen else f":{API_PORT_DEFAULT}").rpartition(":")
    return f"https://{host or socket.gethostname()}:{port}"


def _certificate_fingerprint(settings: Config) -> str:
    """Return the fingerprint that clients use to pin this node's self-signed certificate, creating it if missing.

    Empty if the settings specify a certificate: clients then verify it against their certificate authorities.
    """
    from taskd.api.server.https import certificate_fingerprint, ensure_self_signed_certificate
    from taskd.config.settings import key_path

    if settings.api.certificate:
        return ""
    certificate, _ = ensure_self_signed_certificate(key_path(settings).parent)
    return certificate_fingerprint(certificate)
