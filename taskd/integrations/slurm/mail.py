"""Maps --mail-type and --mail-user to taskd notifications (docs/how-to/notifications.md)."""

from taskd.client.request import Json
from taskd.errors import ConfigError
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.job_submission import warn
from taskd.integrations.slurm.parser import OptionValues

_COMPLETION_TYPES = frozenset({"END", "ALL"})
_FAILURE_TYPES = frozenset({"FAIL", "TIME_LIMIT", "INVALID_DEPEND"})


def notification_fields(options: OptionValues, command: str) -> Json:
    """Return the task's `notify` and `notify_on` fields for --mail-type, or {} if no message is requested or possible.

    If a message cannot be sent, only warn, because the job can still run.
    """
    types = options.get(opt.MAIL_TYPE) or set()
    if not types - {"NONE"}:
        return {}
    if not types & (_COMPLETION_TYPES | _FAILURE_TYPES):
        warn(command, "--mail-type: messages are sent only when a job finishes. Use END or FAIL")
        return {}
    from taskd.client.user_settings import configured_address

    try:
        address = configured_address(_address_error)
    except ConfigError as error:
        warn(command, f"--mail-type: no message will be sent, because {error.message}")
        return {}
    recipient = options.text(opt.MAIL_USER)
    if "@" in recipient and address.startswith(("mailto://", "mailtos://")):
        address = _with_recipient(address, recipient)
    return {"notify": address, "notify_on": "end" if types & _COMPLETION_TYPES else "failure"}


def _address_error(address: str) -> str:
    """Return an error message for an invalid notification address, or "" if it is valid.

    Only the syntax is checked, because importing Apprise (which sends the messages) would take a second.
    """
    from taskd.util.formats.notify_address import check_address_syntax

    try:
        check_address_syntax(address)
    except ValueError as error:
        return str(error)
    return ""


def _with_recipient(address: str, recipient: str) -> str:
    """Return the mailto:// address with its `to` field replaced by `recipient`."""
    from urllib.parse import quote

    server, _, query = address.partition("?")
    other_fields = [field for field in query.split("&") if field and not field.startswith("to=")]
    return f"{server}?{'&'.join([*other_fields, 'to=' + quote(recipient, safe='@,')])}"
