"""Files that replace older ones."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from taskd.files.tar import Header
from taskd.files.writing import replace_file


def test_a_link_to_a_file_for_all_does_not_lift_the_umask(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(os.devnull)
    for name in ("link", "new"):
        replace_file(str(tmp_path / name), Header(name, stat.S_IFREG | 0o777, 0, 0), [])
    assert (tmp_path / "link").lstat().st_mode == (tmp_path / "new").lstat().st_mode
