"""Validates the `--notify` address, an Apprise URL. Addresses contain passwords, so errors never include them."""

import re
from typing import TYPE_CHECKING
from urllib.parse import unquote

if TYPE_CHECKING:
    from apprise import NotifyBase

ADDRESS_CHARS_MAX = 2048
EXAMPLE = "ntfys://ntfy.sh/YOUR-TOPIC"

# The allowed plugins of Apprise, with their schemes. Other plugins run programs, or use devices and files.
SCHEMES = {
    "email": ("mailto", "mailtos"),
    "ntfy": ("ntfy", "ntfys"),
    "slack": ("slack", "https"),
    "matrix": ("matrix", "matrixs"),
    "custom_json": ("json", "jsons"),
    "custom_form": ("form", "forms"),
    "discord": ("discord", "https"),
    "gotify": ("gotify", "gotifys"),
    "mattermost": ("mmost", "mmosts"),
    "pushover": ("pover",),
    "telegram": ("tgram",),
    "workflows": ("workflows", "https"),
}
_ALL_SCHEMES = sorted({scheme for schemes in SCHEMES.values() for scheme in schemes})
_WEBHOOKS = ("custom_json", "custom_form")
_COMMON_URL_OPTIONS = ("user", "pass", "password", "port")
_FILE_OPTION = re.compile(r"[?&;][\s+]*(template|attach|pgp|wkd)", re.IGNORECASE)


def check_address_syntax(address: str) -> None:
    """Validate an address as far as possible without loading Apprise. Raises ValueError."""
    if len(address) > ADDRESS_CHARS_MAX or not address.isprintable() or " " in address:
        raise ValueError(f"the address must be one URL of at most {ADDRESS_CHARS_MAX} characters, without spaces")
    scheme, separator, rest = address.partition("://")
    if not separator or scheme not in _ALL_SCHEMES:
        raise ValueError(f"the address must begin with one of {', '.join(f'{name}://' for name in _ALL_SCHEMES)}")
    if re.split("[/?]", rest)[0].count("@") > 1:
        raise ValueError("the address has a second @ before its host: in a user name or password, use %40 for @")
    if option := _FILE_OPTION.search(unquote(address)):
        raise ValueError(f"the option `{option[1].lower()}` is not allowed in the address, because it reads files")


def load_notify_service(address: str) -> NotifyBase:
    """Return the Apprise plugin for this address. Loading Apprise takes about a second. Raises ValueError."""
    check_address_syntax(address)
    import apprise  # noqa: PLC0415  # Daemons call only `check_address_syntax`.

    # A redirect would turn the POST into a GET without the message, and that would count as sent.
    service = apprise.Apprise.instantiate(address, apprise.AppriseAsset(http_redirects=False))
    scheme = address.partition("://")[0]
    plugin = type(service).__module__.removeprefix("apprise.plugins.").partition(".")[0]
    if service is not None and scheme in SCHEMES.get(plugin, ()):
        if plugin in _WEBHOOKS:
            _reject_dropped_parameters(address, service)
        return service
    if scheme == "https":
        raise ValueError("https:// is only for webhooks of Slack, Discord and Teams Workflows; for others use jsons://")
    raise ValueError(f"Apprise cannot use this {scheme}:// address: a part is missing or invalid")


def _reject_dropped_parameters(address: str, service: NotifyBase) -> None:
    """Raise ValueError if the URL of a webhook has query parameters that would silently be dropped.

    Apprise treats the query as its own options. It forwards only names that start with `-`, `+` or `:`.
    """
    names = re.findall(r"[?&](\w[^=&]*)", "".join(address.partition("?")[1:]))
    if {name.lower() for name in names} - {*service.template_args, *_COMMON_URL_OPTIONS}:
        raise ValueError(
            "the query parameters would not be forwarded to your webhook: prefix each name with a minus, "
            "as in ?-token=SECRET"
        )
