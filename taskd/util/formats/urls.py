"""Validates database and service URLs, and redacts the credentials in them."""

import re

from taskd.errors import ConfigError

_HOST = r"(?:\[[^\]/?#@]*\]|[^\[\]/?#@:,]*)(?::[0-9]*)?"
_AUTHORITY = rf"(?:[^\[\]/?#@]*@)?{_HOST}(?:,{_HOST})*"
_WELL_FORMED = re.compile(rf"[\w+.-]+://{_AUTHORITY}(?:[/?#]|$)")
_PARAMETER = r"\w+=[^&#]*"
# With any other URL, the driver could mistake part of the password for a port or database name and leak it in an error.
DATABASE_URL_PATTERN = (
    rf"(?=[^\x00-\x20]{{1,4096}}$)postgres(?:ql)?://{_AUTHORITY}(?:/[^?#@]*)?(?:\?{_PARAMETER}(?:&{_PARAMETER})*)?"
)
STORE_URL_EXAMPLE = "postgresql://taskd@db1,db2/taskd"
FORWARD_URL_EXAMPLE = "postgresql://taskd-forward@db.example.org/shop"


def check_database_url(url: str, example: str) -> None:
    """Raise ConfigError if `url` is not a PostgreSQL URL. The error never includes the URL."""
    if not re.fullmatch(DATABASE_URL_PATTERN, url):
        raise ConfigError(
            f"the database must be given as a URL such as {example}. Put the password in ~/.pgpass, "
            "or percent-encode its special characters (%40 for @)"
        )


def is_http_url(url: str) -> bool:
    """Whether `url` is a usable HTTP or HTTPS URL."""
    from urllib.parse import urlsplit  # noqa: PLC0415 # Most client commands do not need it.

    try:
        parts = urlsplit(url)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_host and url.startswith(("http://", "https://")) and url.isprintable() and " " not in url


def redact_http_url(url: str) -> str:
    """Replace the userinfo and query of an HTTP URL with ***, since they often contain secrets."""
    return re.sub(r"(?s)\?.+", "?***", re.sub(r"^([^/]*//)[^/?#]*@", r"\1***@", url))


def without_userinfo(url: str) -> str:
    """Remove "user:password@" from an HTTP URL."""
    return re.sub(r"^([^/]*//)[^/?#]*@", r"\1", url)


def redact_password(text: str) -> str:
    """Replace the password in a URL with ***. In a malformed URL, hide everything that could be the password."""
    text = re.sub(r"(password\s*=)[^&]*", r"\1***", text, flags=re.IGNORECASE)
    if _WELL_FORMED.match(text):
        return re.sub(r"^([^:]*://[^:/?#]*:)[^/?#]*@", r"\1***@", text)
    return re.sub(r"^((?:[^:]*:/++)?[^:]*:).*@", r"\1***@", text, flags=re.DOTALL)


def strip_url_credentials(text: str) -> str:
    """Remove credentials from all URLs in `text`.

    HTTP URLs lose their user, password, query and conda channel token. Other URLs lose only their password, because
    they need their user and options, as in `ssh://git@host` or `?sslmode=require`.
    """

    def strip_http_credentials(url: re.Match[str]) -> str:
        """Remove "user:password@", the conda token "/t/…" and the query."""
        return re.sub(r"(?<=://)[^/]*@|/t/[^/]+|\?[^#]*", "", url[0])

    def strip_passwords(url: re.Match[str]) -> str:
        """Remove the password after the user name, and the values of password options."""
        rest = re.sub(r"(://[^:/]*):[^/]*@(?!sha256:)", r"\1@", url[0])  # not a container image tag
        return re.sub(r"(?i)([?&;](?:\w*password|pwd)=)[^&;#]*", r"\1", rest)

    text = re.sub(r"""https?://[^\s"'`]+""", strip_http_credentials, text)
    return re.sub(r"""://[^\s"'`]+""", strip_passwords, text)
