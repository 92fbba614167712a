"""The files in the archive `ProjectSpec.environment`. The client writes them, and a shim gives them to uv."""

TOP = "environment"  # All files are in this directory.
PACKAGES = "packages.txt"  # in the format of requirements.txt: options, and all packages with exact versions
# Optional. Names the index of each package that comes from one of the project's own. A requirements.txt cannot do that.
INDEX_PINS = "pyproject.toml"
# Optional and empty. The indexes are searched as by pip with --extra-index-url: the best version in any wins.
EQUAL_INDEXES = "equal-indexes"
# The path of TOP on the worker. PACKAGES uses it for wheels and source archives that are files of the project.
TOP_VARIABLE = "TASKD_PACKAGE_FILES"
