"""A wheel that has only the metadata of one of the project's own packages.

The code of such a package comes with each task, and is in sys.path. With this wheel, its commands and
`importlib.metadata.version` work too, as after an editable install. The format is that of PEP 427.
"""

from __future__ import annotations

import io
import zipfile
from collections.abc import Mapping
from typing import Any

from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

_WHEEL = "Wheel-Version: 1.0\nGenerator: taskd\nRoot-Is-Purelib: true\nTag: py3-none-any\n"


def metadata_wheel(project: Mapping[str, Any], version: str) -> tuple[str, bytes]:
    """The file name and the content of the wheel for the table `[project]` of a pyproject.toml.

    An invalid or empty version becomes "0". Equal arguments give equal bytes.
    """
    try:
        version = str(Version(version))
    except InvalidVersion:
        version = "0"
    stem = f"{canonicalize_name(project['name']).replace('-', '_')}-{version}"
    groups = {
        "console_scripts": project.get("scripts", {}),
        "gui_scripts": project.get("gui-scripts", {}),
        **project.get("entry-points", {}),
    }
    files = {
        "METADATA": f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {version}\n",
        "WHEEL": _WHEEL,
        "entry_points.txt": "".join(_section(group, entries) for group, entries in groups.items() if entries),
    }
    files["RECORD"] = "".join(f"{stem}.dist-info/{name},,\n" for name in (*files, "RECORD"))
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as wheel:
        for name, text in files.items():
            wheel.writestr(zipfile.ZipInfo(f"{stem}.dist-info/{name}"), text)
    return f"{stem}-py3-none-any.whl", content.getvalue()


def _section(group: str, entries: Mapping[str, str]) -> str:
    return f"[{group}]\n" + "".join(f"{name} = {target}\n" for name, target in entries.items())
