"""Detection of handler dependencies that would be missing from a copied taskd installation."""

from pathlib import Path

import pytest

from taskd.install.deploy.handler_imports import modules_missing_from_copy
from taskd.install.deploy.program import Program
from tests.support.package_index import write_files


@pytest.mark.parametrize(
    ("files", "lost"),
    [
        ({"shop/tasks.py": "import json, click, taskd.client\nfrom shop import other"}, []),
        ({"shop/tasks.py": "import pytest"}, ["pytest"]),
        ({"shop/tasks.py": "def late():\n    from mypy.api import run"}, ["mypy"]),
        ({"shop/tasks.py": "", "shop/__init__.py": "import pytest"}, ["pytest"]),
        (
            {"shop/tasks.py": "from .a import b", "shop/a/b.py": "from .. import c", "shop/c.py": "import mypy"},
            ["mypy"],
        ),
        ({"shop/tasks.py": "import shop.tasks", "shop/test_tasks.py": "import pytest"}, []),
        ({"shop/tasks.py": "import pytest", "pytest.py": ""}, []),
        ({"shop/tasks.py": "import is_installed_nowhere"}, []),
        ({"shop/tasks.py": "if TYPE_CHECKING: import mypy\nelse: import pytest"}, ["pytest"]),
        ({"shop/tasks.py": "if typing.TYPE_CHECKING: import mypy"}, []),
        ({"shop/tasks.py": "-" * 100_000 + "1"}, []),
        ({"shop/tasks.py": "no Python at all"}, []),
    ],
)
def test_missing_packages_are_found_by_following_imports(
    tmp_path: Path, modules: set[str], files: dict[str, str], lost: list[str]
) -> None:
    write_files(tmp_path, files)
    assert modules_missing_from_copy(["shop.tasks"], [str(tmp_path)], modules) == lost


def test_handler_module_from_site_packages_is_reported_missing_from_service_installation(modules: set[str]) -> None:
    assert modules_missing_from_copy(["mypy.api"], [], modules) == ["mypy"]


@pytest.fixture(scope="module")
def modules() -> set[str]:
    return Program().modules
