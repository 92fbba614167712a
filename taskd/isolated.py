"""`python -I -S isolated.py`: taskd with only the packages in the environment's own directories.

The system service starts this way. Python then reads no `.pth` files, with which an editable installation adds a
directory of its author. With -S it also ignores the virtual environment, so this script finds that as `site` does.

The command `taskd` cannot be isolated: pip rewrites that script, and Python reads `.pth` files before its first line.
So the installer and `doctor` also check where these files lead (install/linked_code.py).
"""

import re
import site
import sys
from pathlib import Path


def _add_packages() -> None:
    """Add the environment's site-packages and the directory that contains taskd to `sys.path`."""
    prefixes = [sys.base_prefix, sys.base_exec_prefix]
    settings = Path(sys.executable).parents[1] / "pyvenv.cfg"
    if settings.exists():
        sys.prefix = sys.exec_prefix = str(settings.parent)  # `sysconfig` finds programs such as uv by these.
        has_system_packages = re.search(rb"(?im)^include-system-site-packages *= *true", settings.read_bytes())
        prefixes = [sys.prefix, *prefixes] if has_system_packages else [sys.prefix]
    sys.path += dict.fromkeys([*site.getsitepackages(prefixes), str(Path(__file__).parents[1])])


if __name__ == "__main__":
    _add_packages()
    from taskd.cli.main import main

    main()
