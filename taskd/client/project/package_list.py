"""The exact packages of a project for one Python on Linux: what the user has installed, and what the project declares.

The project's environment is the list. Its packages are merely looked up, without their dependencies, because many
environments that work are not consistent. A resolution only tells where declared packages come from, and adds those
that the environment lacks. It never removes a package.
"""

from __future__ import annotations

import contextlib
import re
import tomllib
from collections.abc import Collection, Iterable, Mapping, Sequence

from taskd.client.project import uv_commands
from taskd.client.project.discovery import Project, read_metadata, uv_settings, why_unreadable
from taskd.client.project.local_environment import IN_EACH_ENVIRONMENT, InstalledPackage, LocalEnvironment
from taskd.client.project.requirements import Pin, read_pins
from taskd.client.project.uv_commands import Target, UvFailed
from taskd.errors import InvalidRequest

# An environment does not record its indexes. This one can be told from a version such as 2.5.1+cu121.
PYTORCH_INDEX = "https://download.pytorch.org/whl/"
_BUILD = r"(cpu|xpu|cu[0-9]+|rocm[0-9.]+)"
_PYTORCH_BUILD = re.compile(rf"(?:torch|torchvision|torchaudio)===.+\+{_BUILD}")
_IN_UV_LOCK = re.compile(r'^name = "(.+)"\nversion = "(.+)"\nsource = \{ registry = "(.+)" \}', re.MULTILINE)


class PackageLists:
    """Makes the lists of one project that has a manifest. Methods raise InvalidRequest, OSError.

    Args:
        preferred: Versions by name, which are kept if they fit.
    """

    def __init__(self, project: Project, local: LocalEnvironment, preferred: Mapping[str, str]) -> None:
        assert project.manifest is not None
        self.has_unlisted = False  # True: some packages are only there because the user's environment has them.
        self.why_not_declared = ""  # why the environment alone has given the list
        self._project = project
        self._manifest = project.manifest
        self._local = local
        self._preferred = {**preferred, **{name: it.version for name, it in local.packages.items() if it.version}}
        # As by hand, a package of the project is installed if the user has installed it, even if no file lists it.
        self._own = [package.requirement(path) for path, package in local.directories.items()]
        self._exported: list[Pin] | None = None  # for all systems, if uv has a lock
        # The index of the user's torch also has packages that belong to that build, such as triton and xformers.
        self._pytorch_index = _index_of_build(local.packages["torch"].exact) if "torch" in local.packages else ""

    def as_installed(self, target: Target) -> list[Pin]:
        """The list that comes closest to the user's environment."""
        has_own_settings = self._project.is_script and uv_settings(self._manifest) and not target.wheelhouse
        if self._project.lock is not None or has_own_settings:
            return self._locked(target)
        declared = self._declared(target)
        installed = self._installed(declared, target)
        additions = self._needed_beside(installed, declared, target)
        return _merged(installed, additions, self._needed_by_builds(installed, target))

    def is_same_for(self, pins: Sequence[Pin], first: Target, other: Target) -> bool:
        """Whether another Python or processor needs just the list that was made for the first, and finds wheels."""
        other = other._replace(only_wheels=True)
        locked = self._exported or []
        if any(pin.applies(first.python) != pin.applies(other.python) for pin in locked):
            return False
        unlocked = [pin for pin in pins if pin.name and pin not in locked and not pin.is_directory]
        overrides = [pin for pin in pins if pin.version] if self._local.packages or locked else []
        try:
            found = self._resolve(other, overrides, [pin.requirement for pin in unlocked])
            for index in set(pytorch_indexes(unlocked)):
                requirements = [pin.requirement for pin in unlocked if index in pin.indexes]
                uv_commands.look_up(self._project, requirements, other, index)
        except InvalidRequest:
            return False
        return _versions(found) <= _versions(pins) and self._has_locked_wheels(pins, other.python)

    def nearest(self, pins: Sequence[Pin], target: Target) -> list[Pin]:
        """The list for a Python that cannot have the same versions."""
        if self._exported is not None:
            return self._locked(target)
        installed = [pin for pin in pins if self._local.gives_packages and pin.name in self._local.packages]
        names = [pin.name if pin.version else pin.requirement for pin in installed]
        with contextlib.suppress(UvFailed):  # Old versions have no wheels for a newer Python, and rarely compile.
            return self._resolve(target._replace(only_wheels=True), (), names)
        return self._resolve(target, (), names)

    # -- Without a lock file -------------------------------------------------------------------------------------------

    def _installed(self, declared: Sequence[Pin], target: Target) -> list[Pin]:
        """The pins of the user's packages. A declared pin that fits is kept, because it names the right source."""
        by_name = {pin.name: pin for pin in declared}
        as_declared = []
        others = []
        for name, package in self._local.packages.items():
            if name in by_name and package.is_pinned_by(by_name[name]):
                as_declared.append(by_name[name])
            elif name in by_name or self._local.gives_packages:
                others.append(package)
        looked_up = self._look_up(others, target)
        self.has_unlisted = any(pin.name not in by_name for pin in looked_up)
        return [*as_declared, *looked_up]

    def _needed_beside(self, installed: Sequence[Pin], declared: Sequence[Pin], target: Target) -> list[Pin]:
        """The project's directories; and all declared packages, unless the project's environment has them already."""
        lacking = [pin for pin in declared if pin not in installed and pin.path not in self._local.directories]
        if not lacking and not self.why_not_declared:
            return list(declared)
        if self._local.gives_packages and not self._local.sees_system:
            present = {pin.name for pin in installed} | self._local.own_names
            rest = self._declared(target, excluded=present)
            if all(pin.is_directory for pin in rest):
                return [*rest, *self._read("\n".join(self._own))]
        overrides = [pin for pin in installed if pin not in declared]
        return self._declared(target, overrides) if overrides else list(declared)

    def _needed_by_builds(self, installed: Sequence[Pin], target: Target) -> list[Pin]:
        """The dependencies of special builds, where neither the environment nor the declaration gives them."""
        substitutes = [it for it in installed if it.version and not self._local.packages[it.name].is_pinned_by(it)]
        of_pytorch = [] if self._local.gives_packages else list(filter(_is_from_pytorch, installed))
        requirements = [pin.requirement for pin in (*substitutes, *of_pytorch)]
        others = [pin.name for pin in installed if pin.requirement not in requirements]
        text = uv_commands.resolve(
            self._project,
            requirements,
            target,
            is_declared=False,
            preferred=self._preferred,
            overrides=requirements,
            excluded=[*self._local.from_conda, *self._local.own_names, *others],
            extra_indexes=sorted(set(pytorch_indexes(of_pytorch))),
        )
        return self._read(text)

    def _declared(self, target: Target, overrides: Sequence[Pin] = (), excluded: Collection[str] = ()) -> list[Pin]:
        """What the project declares. If that cannot be resolved, the user's environment is enough, as it is by hand."""
        self.why_not_declared = ""
        try:
            return self._resolve(target, overrides, (), excluded)
        except InvalidRequest as error:
            names = self._local.packages.keys() | self._local.from_conda.keys() | self._local.own_names
            if target.wheelhouse or not (self._local.gives_packages and names - IN_EACH_ENVIRONMENT):
                raise
            self.why_not_declared = error.message
            return self._read("\n".join(self._own))

    def _resolve(
        self, target: Target, overrides: Sequence[Pin], more: Sequence[str], excluded: Collection[str] = ()
    ) -> list[Pin]:
        is_declared = not self.why_not_declared and self._exported is None
        if is_declared and (why := why_unreadable(self._project)):
            raise InvalidRequest(why)
        # This resolution does not see PyTorch's index, so the dependencies of its packages are not in the answer.
        elsewhere = list(filter(_is_from_pytorch, overrides))
        text = uv_commands.resolve(
            self._project,
            [*self._own, *more] if is_declared else more,
            target,
            is_declared=is_declared,
            preferred=self._preferred,
            overrides=[pin.requirement for pin in overrides if pin not in elsewhere],
            excluded=[*excluded, *self._local.from_conda, *(pin.name for pin in elsewhere)],
        )
        return self._read(text if is_declared else "\n".join([text, *self._own]))

    def _look_up(self, packages: Iterable[InstalledPackage], target: Target) -> list[Pin]:
        """The pins of installed packages. One that no index has is left out, unless another build of it is there."""
        wanted = {package.name: package.exact for package in packages if package.exact}
        found: list[Pin] = []
        while True:
            try:
                return found + self._read(uv_commands.look_up(self._project, list(wanted.values()), target))
            except UvFailed as error:
                if (name := error.unavailable(wanted)) is None:
                    raise
            requirement = wanted.pop(name)
            index = _index_of_build(requirement) or self._pytorch_index
            if index and "===" in requirement and not target.wheelhouse:
                with contextlib.suppress(UvFailed):
                    found += self._read(uv_commands.look_up(self._project, [requirement], target, index))
                    continue
            if local_version := re.fullmatch(r"(\S+===.+)\+.+", requirement):
                wanted[name] = local_version[1]

    def _read(self, text: str) -> list[Pin]:
        return read_pins(text, (self._project.lock or self._manifest).parent)

    # -- With a lock file ----------------------------------------------------------------------------------------------

    def _locked(self, target: Target) -> list[Pin]:
        """The versions of the lock file. The environment only chooses extras and groups, and adds packages."""
        lock = self._project.lock
        if lock is None:
            self._exported = self._read(uv_commands.resolve_script(self._project))
            return self._exported
        in_lock = _IN_UV_LOCK.findall(lock.read_text("utf-8", "replace"))  # `uv export` does not name the indexes.
        self._exported = [
            pin._replace(indexes=tuple(url for *package, url in in_lock if package == [pin.name, pin.version]))
            for pin in self._export_as_installed(target)
        ]
        pins = [pin for pin in self._exported if pin.applies(target.python)]
        names = {pin.name for pin in pins} | {self._project.name}
        pins = [pin for pin in pins if self._local.from_conda.get(pin.name) != pin.version]
        pins = [pin for pin in pins if pin.is_directory or pin.name not in self._local.own_names]
        if target.wheelhouse:  # Packages from git and other URLs have to be there as wheels.
            wanted = [pin.line if pin.version else pin.name for pin in pins if pin.path is None]
            found = self._read(uv_commands.look_up(self._project, wanted, target))
            pins = [*(pin for pin in pins if pin.path is not None), *found]
        pins = [*self._read("\n".join(self._own)), *pins]
        if not self._local.gives_packages:
            return pins
        added = self._look_up((it for name, it in self._local.packages.items() if name not in names), target)
        self.has_unlisted = bool(added)
        return [*pins, *added]

    def _export_as_installed(self, target: Target) -> list[Pin]:
        """Export each extra and group whose packages the user has. Of two that conflict, the closer one is taken."""
        installed = {name: package.version for name, package in self._local.packages.items()} | self._local.from_conda

        def export(options: Sequence[str]) -> list[Pin]:
            return self._read(uv_commands.export(self._project, options, with_hashes=not target.wheelhouse))

        def needed(pins: Iterable[Pin]) -> dict[str, str]:
            return {pin.name: pin.version for pin in pins if pin.name and pin.applies(target.python)}

        pins = export(())
        default = needed(pins)
        matches: dict[str, int] = {}
        candidates = self._optional_parts() if self._local.gives_packages else []
        for option in candidates:
            with contextlib.suppress(UvFailed):
                added = dict(needed(export([option])).items() - default.items())
                equal_count = len(added.items() & installed.items())
                if added.keys() <= installed.keys() and (equal_count or added.keys() - default.keys()):
                    matches[option] = equal_count
        chosen: list[str] = []
        for option in sorted(matches, key=matches.__getitem__, reverse=True):
            with contextlib.suppress(UvFailed):
                pins = export([*chosen, option])
                chosen.append(option)
        return pins

    def _optional_parts(self) -> list[str]:
        metadata = read_metadata(self._manifest)
        extras = metadata.get("project", {}).get("optional-dependencies", ())
        return [*(f"--extra={it}" for it in extras), *(f"--group={it}" for it in metadata.get("dependency-groups", ()))]

    def _has_locked_wheels(self, pins: Sequence[Pin], python: str) -> bool:
        """False if a package has wheels in the lock file, but none for this Python."""
        lock = self._project.lock
        packages = tomllib.loads(lock.read_text("utf-8")).get("package", ()) if lock is not None else ()
        versions = _versions(pins)
        fitting = re.compile(rf"-none-|-abi3-|-cp{python.replace('.', '')}-")
        needed = (it for it in packages if (it["name"], it.get("version")) in versions)
        return all(fitting.search(str(it["wheels"])) for it in needed if "wheels" in it)


def pytorch_indexes(pins: Iterable[Pin]) -> list[str]:
    """The URLs of PyTorch's indexes from which these packages come. Its pages for --find-links are not indexes."""
    index = re.compile(rf"{re.escape(PYTORCH_INDEX)}(nightly/)?{_BUILD}/?")
    return [url for pin in pins for url in pin.indexes if index.fullmatch(url)]


def _index_of_build(requirement: str) -> str:
    """The index for a special build of PyTorch; empty for any other requirement."""
    build = _PYTORCH_BUILD.fullmatch(requirement)
    channel = "nightly/" if ".dev" in requirement else ""
    return f"{PYTORCH_INDEX}{channel}{build[1]}" if build else ""


def _is_from_pytorch(pin: Pin) -> bool:
    return bool(pytorch_indexes([pin]))


def _merged(*lists: Sequence[Pin]) -> list[Pin]:
    """All packages, sorted by name. If several lists have a name, the first list wins."""
    merged: list[Pin] = []
    for pins in lists:
        taken = {pin.name for pin in merged if pin.name}
        merged += [pin for pin in pins if pin.name not in taken]
    return sorted(merged, key=lambda pin: pin.name)


def _versions(pins: Iterable[Pin]) -> set[tuple[str, str]]:
    return {(pin.name, pin.version) for pin in pins if pin.version}
