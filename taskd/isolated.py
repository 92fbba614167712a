"""Entry point for `python -I -S isolated.py`: runs taskd with only the packages installed in its environment.

The system service starts this way so that Python skips `.pth` files, which an editable installation uses to add its
author's directory to the path. With -S, Python also ignores the virtual environment, so this script locates it the way
`site` does.

The `taskd` command cannot be isolated: pip rewrites that script, and Python reads `.pth` files before running it. The
installer and `doctor` therefore also check where these files point (install/linked_code.py).
"""

import re
import site
import sys
from pathlib import Path


def _add_packages() -> None:
    """Add the environment's site-packages and the directory that contains taskd to `sys.path`.

    This replaces `site`, which -S disables so that `.pth` files cannot add other directories.
    """
    prefixes = [sys.base_prefix, sys.base_exec_prefix]
    venv_config = Path(sys.executable).parents[1] / "pyvenv.cfg"
    if venv_config.exists():
        sys.prefix = sys.exec_prefix = str(venv_config.parent)  # `sysconfig` uses these to find programs such as uv.
        has_system_packages = re.search(rb"(?im)^include-system-site-packages *= *true", venv_config.read_bytes())
        prefixes = [sys.prefix, *prefixes] if has_system_packages else [sys.prefix]
    sys.path += dict.fromkeys([*site.getsitepackages(prefixes), str(Path(__file__).parents[1])])


if __name__ == "__main__":
    _add_packages()
    from taskd.cli.main import main

    main()
