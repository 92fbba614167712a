"""URLs that may contain a password: how to show them, and the forms of the URLs of databases and services."""

from __future__ import annotations

import re

from taskd.errors import ConfigError

_HOST = r"(?:\[[^\]/?#@]*\]|[^\[\]/?#@:,]*)(?::[0-9]*)?"
_AUTHORITY = rf"(?:[^\[\]/?#@]*@)?{_HOST}(?:,{_HOST})*"
_WELL_FORMED = re.compile(rf"[\w+.-]+://{_AUTHORITY}(?:[/?#]|$)")
_PARAMETER = r"\w+=[^&#]*"
# In any other URL, the driver could take a part of the password for a port or a database, and repeat it in an error.
DATABASE_URL_PATTERN = (
    rf"(?=[^\x00-\x20]{{1,4096}}$)postgres(?:ql)?://{_AUTHORITY}(?:/[^?#@]*)?(?:\?{_PARAMETER}(?:&{_PARAMETER})*)?"
)
STORE_URL_EXAMPLE = "postgresql://taskd@db1,db2/taskd"
FORWARD_URL_EXAMPLE = "postgresql://taskd-forward@db.example.org/shop"


def check_database_url(url: str, example: str) -> None:
    """Raise ConfigError if this is not the URL of a PostgreSQL database. The error does not repeat the URL."""
    if not re.fullmatch(DATABASE_URL_PATTERN, url):
        raise ConfigError(
            f"the database must be given as a URL such as {example}. Put a password into ~/.pgpass, "
            "or write its special characters as in %40 for @"
        )


def is_http_url(url: str) -> bool:
    """Whether a call could be made to this URL."""
    from urllib.parse import urlsplit  # noqa: PLC0415  # Most commands of the client do not need it.

    try:
        parts = urlsplit(url)
        has_server = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_server and url.startswith(("http://", "https://")) and url.isprintable() and " " not in url


def public_url(url: str) -> str:
    """An HTTP URL for a message, with *** for the parts that often contain a secret: the user and the query."""
    return re.sub(r"(?s)\?.+", "?***", re.sub(r"^([^/]*//)[^/?#]*@", r"\1***@", url))


def without_userinfo(url: str) -> str:
    """An HTTP URL without its "user:password@"."""
    return re.sub(r"^([^/]*//)[^/?#]*@", r"\1", url)


def without_password(text: str) -> str:
    """A URL with *** for its password. If the URL is mistyped, all that could be the password is hidden."""
    text = re.sub(r"(password\s*=)[^&]*", r"\1***", text, flags=re.IGNORECASE)
    if _WELL_FORMED.match(text):
        return re.sub(r"^([^:]*://[^:/?#]*:)[^/?#]*@", r"\1***@", text)
    return re.sub(r"^((?:[^:]*:/++)?[^:]*:).*@", r"\1***@", text, flags=re.DOTALL)


def without_login(text: str) -> str:
    """The text with no user, password, query, or token of a conda channel in its HTTP URLs, and with no password in
    other URLs. Those need their user and their options, as in `ssh://git@host` or `?sslmode=require`."""

    def cleaned(url: re.Match[str]) -> str:
        """An HTTP URL without its "user:password@", its conda token "/t/…", and its query."""
        return re.sub(r"(?<=://)[^/]*@|/t/[^/]+|\?[^#]*", "", url[0])

    def without_passwords(url: re.Match[str]) -> str:
        """A URL without the password after its user, and without the values of password options."""
        rest = re.sub(r"(://[^:/]*):[^/]*@(?!sha256:)", r"\1@", url[0])  # not the tag of a container image
        return re.sub(r"(?i)([?&;](?:\w*password|pwd)=)[^&;#]*", r"\1", rest)

    text = re.sub(r"""https?://[^\s"'`]+""", cleaned, text)
    return re.sub(r"""://[^\s"'`]+""", without_passwords, text)
