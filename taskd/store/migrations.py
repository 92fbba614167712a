"""The steps that create the tables of a store, and bring those of an older taskd up to date."""

from __future__ import annotations

from importlib.resources import files

from taskd.errors import StoreError


class Migrations:
    """The files in the folder `sql` of a package. NNNN.sql leads to version NNNN: the first file from an empty
    database, each other file from the version before it."""

    def __init__(self, package: str) -> None:
        found = (file for file in files(package).joinpath("sql").iterdir() if file.name.endswith(".sql"))
        self.steps = dict(sorted((int(file.name[:4]), file.read_text(encoding="utf-8")) for file in found))

    @property
    def newest(self) -> int:
        """The version that this taskd writes."""
        return max(self.steps)

    def after(self, version: int, name: str) -> list[str]:
        """The SQL that brings a database of this version up to date. An empty database has the version 0.

        Raises:
            StoreError: The database is too new or too old. The message calls it `name`.
        """
        if version > self.newest:
            raise StoreError(
                f"{name} was written by a newer taskd (version {version} of the schema, this one knows {self.newest})",
                advice="upgrade taskd on this machine, or restore a backup made before the upgrade",
            )
        if version and version not in self.steps:
            raise StoreError(
                f"{name} was written by a build of taskd that was never released (version {version} of the schema)",
                advice="move it away to start with an empty one",
            )
        return [step for number, step in self.steps.items() if number > version]
