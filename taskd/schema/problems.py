"""API schemas for problems, shared by the cluster view, the live summary and explanations."""

from collections.abc import Iterable

from msgspec.structs import replace

from taskd.schema.base import ResponseBody

NO_LEADER = "no_leader"  # A problem of this kind means that the cluster is down.


class ProblemView(ResponseBody, frozen=True):
    """An ongoing problem. `kind` is a stable code, `text` is a human-readable description, and `advice` says what to
    do. `node` and `node_id` identify the machine, and are empty for a cluster-wide problem. `detail` (such as a
    module's error) is visible only to administrators and to `owner`.
    """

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
        """The problem's text, prefixed with the node name if there is one."""
        return f"{self.node}: {self.text}" if self.node else self.text


def visible_problems(problems: Iterable[ProblemView], user: str, *, is_admin: bool) -> tuple[ProblemView, ...]:
    """Return the problems with any details that `user` may not read removed."""
    visible = []
    for problem in problems:
        may_read_detail = is_admin or problem.owner == user
        visible.append(problem if may_read_detail else replace(problem, detail=""))
    return tuple(visible)
