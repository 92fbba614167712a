"""The files in the archive `ProjectSpec.environment`. The client writes them, and a shim installs from them."""

from msgspec import Struct

TOP = "environment"  # All files are in this directory.
PACKAGES = "packages.txt"  # in the format of requirements.txt: options, and all packages with exact versions
# Optional. Names the index of each package that comes from one of the project's own. A requirements.txt cannot do that.
INDEX_PINS = "pyproject.toml"
# Optional. One URL per line: the project's own indexes that uv searches for any package, including build dependencies.
INDEXES = "indexes.txt"
# Optional and empty. The indexes are searched as by pip with --extra-index-url: the best version in any wins.
EQUAL_INDEXES = "equal-indexes"
# The path of TOP on the worker. PACKAGES uses it for wheels and source archives that are files of the project.
TOP_VARIABLE = "TASKD_PACKAGE_FILES"
# Optional. JSON with the digests of some modules of each package that the user has. An environment does not record its
# indexes, so only these show that an index has a stranger's package of the same name and version.
MODULES = "modules.json"
# Optional. JSON with the paths of the project's packages whose build sees the listed packages, as it did by hand with
# `python setup.py install`. Many such files import torch or numpy.
NOT_ISOLATED = "not-isolated.json"
CONDA = "conda.json"  # Optional: a CondaList. PACKAGES then has only what pip has added.
MICROMAMBA = "micromamba"  # The program that installs CONDA.


class CondaList(Struct, frozen=True):
    """A conda environment."""

    packages: list[
        str
    ]  # URL#CHECKSUM, in the order of installation. A package that is a file here has its path in TOP.
    variables: dict[str, str]  # of `conda env config vars`
    scripts: dict[str, str]  # by name: the files in etc/conda/activate.d that the user has written
    prefix: str  # the environment's path on the user's machine, which the variables and scripts may contain
