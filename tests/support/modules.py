"""Lists the package's modules, for tests that inspect the source code."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "taskd"


def name_of(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts)


MODULES = sorted(PACKAGE.rglob("*.py"))
