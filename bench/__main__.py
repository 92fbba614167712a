"""`python -m bench KIND NAME [ARGUMENT...]` runs a benchmark or a soak test. Without a name, it lists them."""

import ast
import os
import re
import sys
from pathlib import Path

# Each benchmark's module docstring starts with the command that runs it.
USAGE_PATTERN = re.compile(
    r"`make (?P<kind>bench|soak) NAME=(?P<name>[a-z-]+)[^`]*`: (?P<summary>.*?\.)(\s|$)", re.DOTALL
)


def find_programs(kind: str) -> dict[str, tuple[str, str]]:
    """Return the module and summary of each program of this kind, keyed by name."""
    found = {}
    for path in Path(__file__).parent.glob("*.py"):
        match = USAGE_PATTERN.match(ast.get_docstring(ast.parse(path.read_text())) or "")
        if match is not None and match["kind"] == kind:
            found[match["name"]] = f"bench.{path.stem}", " ".join(match["summary"].split())
    return dict(sorted(found.items()))


def main(kind: str = "bench", name: str = "", *arguments: str) -> None:
    known = find_programs(kind)
    if name in known:
        os.execv(sys.executable, [sys.executable, "-m", known[name][0], *arguments])
    for other, (_, summary) in known.items():
        print(f"make {kind} NAME={other:<13} {summary}")
    print("\nARGS=--help shows the options of each.")
    if name:
        sys.exit(f"unknown name {name!r}")


if __name__ == "__main__":
    main(*sys.argv[1:])
