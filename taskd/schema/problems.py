"""The JSON of the API for problems. The cluster, the live digest and explanations all have the same list of them."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from taskd.schema.base import ResponseBody

NO_LEADER = "no_leader"  # A problem of this kind means that the cluster is down.


class ProblemView(ResponseBody, frozen=True):
    """Something that is wrong now. `kind` is a fixed word, `text` explains it to people, and `advice` says what to do.
    `node` and `node_id` name the machine; they are empty for a problem of the whole cluster. `detail` is private, such
    as the error of a module: only administrators and the user `owner` get it."""

    kind: str
    node_id: int | None
    node: str
    since: float
    text: str
    advice: str
    detail: str = ""
    owner: str = ""

    @property
    def line(self) -> str:
        """The text with the name of the node."""
        return f"{self.node}: {self.text}" if self.node else self.text


def visible_problems(problems: Iterable[ProblemView], user: str, *, is_admin: bool) -> tuple[ProblemView, ...]:
    """The problems without the details that this user may not read."""
    visible = []
    for problem in problems:
        may_read_detail = is_admin or problem.owner == user
        visible.append(problem if may_read_detail else replace(problem, detail=""))
    return tuple(visible)
