"""The fault report that any part of a node can contribute to `taskd status`.

`Problem` is part of the wire format: changing its fields requires a new PROTOCOL_VERSION in protocol/messages.py.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, structs

from taskd.util.formats.limits import MOMENT_MAX

PROBLEM_CHARS_MAX = 1000
ProblemWords = Annotated[str, Meta(max_length=PROBLEM_CHARS_MAX)]


class Problem(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A current fault that a person should repair. `advice` has the command to type.

    `kind` and `subject` identify the problem while its text changes. `subject` is the module, path or machine that the
    problem is about, if a node can have several problems of this kind. `since_utc` is set by daemon/status/problems.py.
    `detail` is only shown to administrators and to the user `owner`.
    """

    kind: Annotated[str, Meta(pattern=r"\A[a-z_]{1,32}\Z")]
    text: ProblemWords
    advice: ProblemWords
    subject: ProblemWords = ""
    since_utc: Annotated[float, Meta(ge=0, le=MOMENT_MAX)] = 0.0
    detail: ProblemWords = ""
    owner: Annotated[str, Meta(max_length=255)] = ""

    def bounded(self) -> Problem:
        """The same problem, with each text cut to one line of the length that the protocol allows."""
        return structs.replace(
            self,
            text=one_line(self.text, PROBLEM_CHARS_MAX),
            advice=one_line(self.advice, PROBLEM_CHARS_MAX),
            subject=one_line(self.subject, PROBLEM_CHARS_MAX),
            detail=one_line(self.detail, PROBLEM_CHARS_MAX),
        )


def one_line(text: str, chars_max: int) -> str:
    """Collapse the whitespace of a text, and cut it to `chars_max` characters that UTF-8 can encode."""
    # The first cut only bounds the work on a huge text.
    text = " ".join(text[: 4 * chars_max].split())[:chars_max]
    return text.encode(errors="replace").decode()  # Lone surrogates cannot be encoded as UTF-8.
