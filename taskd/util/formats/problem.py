"""Problem reports, which any component of a node can contribute to `taskd status`.

`Problem` is part of the wire format: changing its fields requires a new PROTOCOL_VERSION in protocol/messages.py.
"""

from typing import Annotated

from msgspec import Meta, Struct, structs

from taskd.util.formats.limits import TIMESTAMP_MAX

PROBLEM_CHARS_MAX = 1000
ProblemText = Annotated[str, Meta(max_length=PROBLEM_CHARS_MAX)]


class Problem(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """An ongoing problem that needs human attention. `advice` includes the command to run.

    `kind` and `subject` identify the problem even if its text changes. `subject` is the affected module, path or
    machine, for kinds that can occur more than once per node. `since_utc` is set by daemon/status/problems.py. `detail`
    is shown only to administrators and to the user `owner`.
    """

    kind: Annotated[str, Meta(pattern=r"\A[a-z_]{1,32}\Z")]
    text: ProblemText
    advice: ProblemText
    subject: ProblemText = ""
    since_utc: Annotated[float, Meta(ge=0, le=TIMESTAMP_MAX)] = 0.0
    detail: ProblemText = ""
    owner: Annotated[str, Meta(max_length=255)] = ""

    def truncated(self) -> Problem:
        """Return a copy with each text field reduced to a single line within the protocol's length limit."""
        return structs.replace(
            self,
            text=one_line(self.text, PROBLEM_CHARS_MAX),
            advice=one_line(self.advice, PROBLEM_CHARS_MAX),
            subject=one_line(self.subject, PROBLEM_CHARS_MAX),
            detail=one_line(self.detail, PROBLEM_CHARS_MAX),
        )


def one_line(text: str, chars_max: int) -> str:
    """Collapse whitespace, truncate to `chars_max` characters, and replace characters that UTF-8 cannot encode."""
    # The first slice only limits the cost for huge inputs.
    text = " ".join(text[: 4 * chars_max].split())[:chars_max]
    return text.encode(errors="replace").decode()  # Lone surrogates cannot be encoded as UTF-8.
