"""Layout of the `ProjectSpec.environment` archive, which the client writes and a shim installs from."""

from msgspec import Struct

ROOT_DIRECTORY = "environment"  # All files are in this directory.
PACKAGES = "packages.txt"  # requirements.txt format: options, and all packages pinned to exact versions
# Optional. Pins packages to the project's own indexes, which requirements.txt cannot express.
INDEX_PINS = "pyproject.toml"
# Optional. One URL per line: the project's own indexes that uv searches for any package, including build dependencies.
INDEXES = "indexes.txt"
# Optional empty marker. Search the indexes like pip's --extra-index-url: the best version in any of them wins.
EQUAL_INDEXES = "equal-indexes"
# The path of ROOT_DIRECTORY on the worker. PACKAGES uses it for the project's local wheels and source archives.
ROOT_VARIABLE = "TASKD_PACKAGE_FILES"
# Optional. JSON with the digests of some modules of each package on the user's machine. An environment does not record
# its indexes, so this is the only way to detect an unrelated package with the same name and version.
MODULES = "modules.json"
# Optional. JSON with the paths of project packages to build without isolation, as with a manual
# `python setup.py develop`. Many setup.py files import torch or numpy.
NOT_ISOLATED = "not-isolated.json"
CONDA = "conda.json"  # Optional: a CondaList. PACKAGES then lists only the packages added by pip.
MICROMAMBA = "micromamba"  # The program that installs CONDA.


class CondaList(Struct, frozen=True):
    """A conda environment."""

    packages: list[str]  # URL#CHECKSUM, in installation order. Bundled package files have their path in ROOT_DIRECTORY.
    variables: dict[str, str]  # from `conda env config vars`
    scripts: dict[str, str]  # user-written files in etc/conda/activate.d, by name
    prefix: str  # the environment's path on the user's machine, which the variables and scripts may contain
