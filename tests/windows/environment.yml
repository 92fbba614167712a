# The Windows Python of `make test-windows`. Its packages come from pyproject.toml.
channels:
  - conda-forge
dependencies:
  - python=3.14
