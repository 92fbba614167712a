"""Schema migrations, which create a store's tables and upgrade those written by an older taskd."""

from collections.abc import Mapping
from importlib.resources import files

from taskd.errors import StoreError


class ObsoleteFormat(StoreError):
    """A database, backup or state directory is older than the oldest format that taskd can read."""


def obsolete_format_error(name: str, advice: str) -> ObsoleteFormat:
    """Build the error for a database, backup or state directory (described by `name`) that is too old to read.

    It mentions no version, because builds with different formats can have the same version.
    """
    return ObsoleteFormat(
        f"{name} was written by an earlier development build of taskd, whose format this taskd cannot read or convert. "
        "It was not changed",
        advice=advice,
    )


class Migrations:
    """The migration files in a package's `sql` directory.

    NNNN.sql migrates to version NNNN: the first file from an empty database, every other file from the previous
    version.

    Args:
        first: The number of the first file.
        expressions: The values of the `{NAME}` placeholders in the files.
        obsolete_advice: Advice to show for a database that is older than `first`.
    """

    def __init__(self, package: str, first: int, expressions: Mapping[str, object], obsolete_advice: str) -> None:
        self._obsolete_advice = obsolete_advice
        sql_files = (file for file in files(package).joinpath("sql").iterdir() if file.name.endswith(".sql"))
        steps = sorted((int(file.name[:4]), file.read_text(encoding="utf-8")) for file in sql_files)
        # An install from a checkout may include deleted files, which setuptools keeps in build/lib.
        self.steps = {number: step.format_map(expressions) for number, step in steps if number >= first}
        assert first in self.steps, package

    @property
    def latest_version(self) -> int:
        """The version that this taskd writes."""
        return max(self.steps)

    def is_obsolete(self, version: int) -> bool:
        """Whether a database of this version is older than the first step. An empty database is not."""
        return version != 0 and version < min(self.steps)

    def steps_after(self, version: int, name: str) -> list[str]:
        """Return the SQL scripts that bring a database at `version` up to date. An empty database is version 0.

        Raises:
            ObsoleteFormat: The database is too old. `name` identifies it in the message.
            StoreError: The database is too new.
        """
        if version > self.latest_version:
            raise StoreError(
                f"{name} was written by a newer taskd (schema version {version}; "
                f"this one supports up to {self.latest_version})",
                advice="upgrade taskd on this machine, or restore a backup made before the upgrade",
            )
        if self.is_obsolete(version):
            raise obsolete_format_error(name, self._obsolete_advice)
        return [step for number, step in self.steps.items() if number > version]
