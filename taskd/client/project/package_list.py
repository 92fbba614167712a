"""Computes a project's exact packages for one Python on Linux, from what is installed and what is declared.

The project's environment is the source of truth. Its packages are only looked up, without their dependencies, because
many working environments are inconsistent. Resolution only determines where declared packages come from, and adds those
that the environment is missing. It never removes a package.

A package is declared if the project's manifest needs it, and installed if the user's environment has it. A pin
specifies one exact version, URL or path. A special build has a local version, such as 2.5.1+cu121.
"""

import contextlib
import re
import tomllib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from taskd.client.project import uv_commands
from taskd.client.project.discovery import Project, read_metadata, unresolvable_reason, uv_settings
from taskd.client.project.local_environment import BASE_PACKAGES, InstalledPackage, LocalEnvironment
from taskd.client.project.requirements import Pin, read_pins
from taskd.client.project.uv_commands import Target, UvFailed
from taskd.errors import InvalidRequest

# An environment does not record its indexes. This one can be inferred from a version such as 2.5.1+cu121.
PYTORCH_INDEX = "https://download.pytorch.org/whl/"
_BUILD = r"(cpu|xpu|cu[0-9]+|rocm[0-9.]+)"
_PYTORCH_BUILD = re.compile(rf"(?:torch|torchvision|torchaudio)===.+\+{_BUILD}")
_IN_UV_LOCK = re.compile(r'^name = "(.+)"\nversion = "(.+)"\nsource = \{ registry = "(.+)" \}', re.MULTILINE)


class PackageResolver:
    """Computes the package lists of a project that has a manifest. Methods raise InvalidRequest and OSError.

    Args:
        preferred: Versions by name, which are kept if they are compatible.
    """

    def __init__(self, project: Project, local: LocalEnvironment, preferred: Mapping[str, str]) -> None:
        assert project.manifest is not None
        self.has_unlisted = False  # whether some packages are included only because the user's environment has them
        self.resolution_error = ""  # set if resolution failed, and the list came from the environment alone
        self._project = project
        self._manifest = project.manifest
        self._local = local
        installed_versions = {name: package.version for name, package in local.packages.items() if package.version}
        self._preferred_versions = {**preferred, **installed_versions}
        # As in a local run, install a project package if the user has installed it, even if no file lists it.
        self._directory_lines = [package.requirement(path) for path, package in local.directories.items()]
        self._exported_pins: list[Pin] | None = None  # for all systems, if uv has a lock
        # The index of the user's torch also has packages that belong to that build, such as triton and xformers.
        self._pytorch_index = (
            _pytorch_index_for(local.packages["torch"].exact_requirement) if "torch" in local.packages else ""
        )

    def resolve_as_installed(self, target: Target) -> list[Pin]:
        """Return the pins that reproduce the project's environment for `target`.

        They come from the lock file or a script's own uv settings, or else are the installed versions plus missing
        dependencies.
        """
        has_own_settings = self._project.is_script and uv_settings(self._manifest) and not target.wheelhouse
        if self._project.lock is not None or has_own_settings:
            return self._locked_pins(target)
        declared = self._resolve_declared(target)
        installed = self._installed_pins(declared, target)
        additions = self._missing_pins(installed, declared, target)
        return _merge_pins(installed, additions, self._build_specific_dependencies(installed, target))

    def are_pins_compatible(self, pins: Sequence[Pin], first: Target, other: Target) -> bool:
        """Whether the pins resolved for `first` also work on `other`, another Python or CPU architecture.

        They do if `other` needs no further package or version, and has a wheel for each package.
        """
        other = other._replace(only_wheels=True)
        locked = self._exported_pins or []
        if any(pin.applies(first.python) != pin.applies(other.python) for pin in locked):
            return False
        named = [pin for pin in pins if pin.name and not pin.is_directory]
        unlocked = [pin for pin in named if pin not in locked]
        overrides = []
        if self._local.packages or locked:
            overrides = [pin for pin in pins if pin.version]
        try:
            found = self._resolve(other, overrides, [pin.requirement for pin in unlocked])
            for index in set(pytorch_indexes(unlocked)):
                requirements = [pin.requirement for pin in unlocked if index in pin.indexes]
                uv_commands.look_up(self._project, requirements, other, index)
        except InvalidRequest:
            return False
        return _versions(found) <= _versions(pins) and self._has_locked_wheels(pins, other.python)

    def resolve_nearest(self, pins: Sequence[Pin], target: Target) -> list[Pin]:
        """Resolve the packages again for a Python that cannot use `pins`, keeping the user's versions if possible."""
        if self._exported_pins is not None:
            return self._locked_pins(target)
        installed = []
        if self._local.provides_packages:
            installed = [pin for pin in pins if pin.name in self._local.packages]
        unpinned = [pin.name if pin.version else pin.requirement for pin in installed]
        with contextlib.suppress(UvFailed):  # Old versions have no wheels for a newer Python, and rarely compile.
            return self._resolve(target._replace(only_wheels=True), extra_requirements=unpinned)
        return self._resolve(target, extra_requirements=unpinned)

    # -- Without a lock file -------------------------------------------------------------------------------------------

    def _installed_pins(self, declared: Sequence[Pin], target: Target) -> list[Pin]:
        """Return a pin for each package in the user's environment that workers must install.

        A matching `declared` pin is kept, because it has the right source. Sets `has_unlisted` if any package is not
        declared.
        """
        by_name = {pin.name: pin for pin in declared}
        as_declared = []
        others = []
        for name, package in self._local.packages.items():
            if name in by_name and package.is_pinned_by(by_name[name]):
                as_declared.append(by_name[name])
            elif name in by_name or self._local.provides_packages:
                others.append(package)
        looked_up = self._look_up(others, target)
        self.has_unlisted = any(pin.name not in by_name for pin in looked_up)
        return [*as_declared, *looked_up]

    def _missing_pins(self, installed: Sequence[Pin], declared: Sequence[Pin], target: Target) -> list[Pin]:
        """Return the pins to add to the installed ones, so that the task has all declared dependencies.

        If the user's environment already has all direct requirements, only the project's directories are added.
        Otherwise all declared packages are, resolved with the installed versions as overrides.
        """
        missing = [pin for pin in declared if pin not in installed and pin.path not in self._local.directories]
        if not missing and not self.resolution_error:
            return list(declared)
        if self._local.provides_packages and not self._local.uses_system_packages:
            present = {pin.name for pin in installed} | self._local.project_package_names
            rest = self._resolve_declared(target, excluded=present)
            if all(pin.is_directory for pin in rest):
                return [*rest, *self._directory_pins()]
        overrides = [pin for pin in installed if pin not in declared]
        return self._resolve_declared(target, overrides) if overrides else list(declared)

    def _build_specific_dependencies(self, installed: Sequence[Pin], target: Target) -> list[Pin]:
        """Resolve the extra packages that the worker's build of a package needs but the user does not have.

        Builds of one version can have different dependencies (torch 2.5.1 and 2.5.1+cpu). This covers a standard build
        that replaces the user's variant, and a build from PyTorch's index if the user's environment does not supply the
        package list.
        """
        from_indexes = [pin for pin in installed if pin.version]
        substitutes = [pin for pin in from_indexes if not self._local.packages[pin.name].is_pinned_by(pin)]
        pytorch_pins = []
        if not self._local.provides_packages:
            pytorch_pins = [pin for pin in installed if _is_from_pytorch(pin)]
        requirements = [pin.requirement for pin in (*substitutes, *pytorch_pins)]
        others = [pin.name for pin in installed if pin.requirement not in requirements]
        text = uv_commands.resolve(
            self._project,
            requirements,
            target,
            is_declared=False,
            preferred=self._preferred_versions,
            overrides=requirements,
            excluded=[*self._local.from_conda, *self._local.project_package_names, *others],
            extra_indexes=sorted(set(pytorch_indexes(pytorch_pins))),
        )
        return self._parse_pins(text)

    def _resolve_declared(
        self, target: Target, overrides: Sequence[Pin] = (), excluded: Collection[str] = ()
    ) -> list[Pin]:
        """Resolve the dependencies in the project's manifest to exact versions for `target`.

        If that fails but the packages installed in the user's environment can be used instead, set `resolution_error`
        rather than raising, and return only the pins of the project's local directories.
        """
        self.resolution_error = ""
        try:
            return self._resolve(target, overrides, excluded=excluded)
        except InvalidRequest as error:
            if target.wheelhouse or not self._can_use_environment_as_list():
                raise
            self.resolution_error = error.message
            return self._directory_pins()

    def _can_use_environment_as_list(self) -> bool:
        """Whether the user's environment provides packages, beyond those of an empty environment."""
        names = self._local.packages.keys() | self._local.from_conda.keys() | self._local.project_package_names
        return self._local.provides_packages and bool(names - BASE_PACKAGES)

    def _resolve(
        self,
        target: Target,
        overrides: Sequence[Pin] = (),
        extra_requirements: Sequence[str] = (),
        excluded: Collection[str] = (),
    ) -> list[Pin]:
        """Resolve requirements to exact versions with uv, and return them along with the project's local packages.

        The project's declared dependencies are included, unless they come from a lock file or could not be resolved.

        Args:
            target: The system that the packages are for.
            overrides: Versions that apply regardless of what other packages require.
            extra_requirements: Additional requirements, which are always resolved.
            excluded: The names of packages to omit.
        """
        is_declared = not self.resolution_error and self._exported_pins is None
        if is_declared and (reason := unresolvable_reason(self._project)):
            raise InvalidRequest(reason)
        # This resolution does not see PyTorch's index, so its packages' dependencies are not in the result.
        pytorch_pins = [pin for pin in overrides if _is_from_pytorch(pin)]
        text = uv_commands.resolve(
            self._project,
            [*self._directory_lines, *extra_requirements] if is_declared else extra_requirements,
            target,
            is_declared=is_declared,
            preferred=self._preferred_versions,
            overrides=[pin.requirement for pin in overrides if pin not in pytorch_pins],
            excluded=[*excluded, *self._local.from_conda, *(pin.name for pin in pytorch_pins)],
        )
        pins = self._parse_pins(text)
        if not is_declared:
            pins += self._directory_pins()
        return pins

    def _look_up(self, packages: Iterable[InstalledPackage], target: Target) -> list[Pin]:
        """Find installed packages on the indexes, and return their pins, without dependencies.

        A package that is not found is tried on PyTorch's index, then as the standard build, and is otherwise omitted.
        """
        requirements_to_find = {
            package.name: package.exact_requirement for package in packages if package.exact_requirement
        }
        found: list[Pin] = []
        while True:
            try:
                return found + self._parse_pins(
                    uv_commands.look_up(self._project, list(requirements_to_find.values()), target)
                )
            except UvFailed as error:
                if (name := error.find_unavailable(requirements_to_find)) is None:
                    raise
            requirement = requirements_to_find.pop(name)
            index = _pytorch_index_for(requirement) or self._pytorch_index
            if index and "===" in requirement and not target.wheelhouse:
                with contextlib.suppress(UvFailed):
                    found += self._parse_pins(uv_commands.look_up(self._project, [requirement], target, index))
                    continue
            if local_version := re.fullmatch(r"(?P<usual_build>\S+===.+)\+.+", requirement):
                requirements_to_find[name] = local_version["usual_build"]  # For example, 2.5.1 instead of 2.5.1+cu121.

    def _directory_pins(self) -> list[Pin]:
        return self._parse_pins("\n".join(self._directory_lines))

    def _parse_pins(self, text: str) -> list[Pin]:
        """Parse uv's output. Its relative paths start at the lock file, or at the manifest if there is no lock."""
        return read_pins(text, (self._project.lock or self._manifest).parent)

    # -- With a lock file ----------------------------------------------------------------------------------------------

    def _locked_pins(self, target: Target) -> list[Pin]:
        """Return the lock file's pins, or uv's resolution of a script with its own settings. Sets `_exported_pins`.

        The user's environment changes no locked version. It only chooses extras and groups, and adds packages.
        """
        lock = self._project.lock
        if lock is None:
            self._exported_pins = self._parse_pins(uv_commands.resolve_script(self._project))
            return self._exported_pins
        self._exported_pins = _with_indexes(lock.read_text("utf-8", "replace"), self._export_as_installed(target))
        needed = [pin for pin in self._exported_pins if pin.applies(target.python)]
        locked_names = {pin.name for pin in needed} | {self._project.name}
        pins = [pin for pin in needed if not self._is_provided_elsewhere(pin)]
        if target.wheelhouse:
            pins = self._from_wheelhouse(pins, target)
        pins = [*self._directory_pins(), *pins]
        if not self._local.provides_packages:
            return pins
        unlisted = [package for name, package in self._local.packages.items() if name not in locked_names]
        added = self._look_up(unlisted, target)
        self.has_unlisted = bool(added)
        return [*pins, *added]

    def _is_provided_elsewhere(self, pin: Pin) -> bool:
        """Whether conda installs this exact version, or a project directory replaces the locked package."""
        if self._local.from_conda.get(pin.name) == pin.version:
            return True
        return pin.name in self._local.project_package_names and not pin.is_directory

    def _from_wheelhouse(self, pins: Sequence[Pin], target: Target) -> list[Pin]:
        """Return the same packages, with each download replaced by the wheelhouse's version."""
        local_pins = [pin for pin in pins if pin.path is not None]
        downloads = [pin for pin in pins if pin.path is None]
        # Packages from git and other URLs have to be there as wheels, so they are looked up by name.
        requirements_to_find = [pin.line if pin.version else pin.name for pin in downloads]
        return local_pins + self._parse_pins(uv_commands.look_up(self._project, requirements_to_find, target))

    def _export_as_installed(self, target: Target) -> list[Pin]:
        """Return the lock file's pins, with each extra and dependency group whose packages the user has installed.

        If two of these conflict, the one with more of the user's versions wins.
        """
        installed = {name: package.version for name, package in self._local.packages.items()} | self._local.from_conda

        def export(options: Sequence[str]) -> list[Pin]:
            return self._parse_pins(uv_commands.export(self._project, options, with_hashes=not target.wheelhouse))

        def needed(pins: Iterable[Pin]) -> dict[str, str]:
            return {pin.name: pin.version for pin in pins if pin.name and pin.applies(target.python)}

        pins = export(())
        default = needed(pins)
        equal_counts: Counter[str] = Counter()  # by option: how many of its versions the user has
        candidates = self._extra_and_group_options() if self._local.provides_packages else []
        for option in candidates:
            with contextlib.suppress(UvFailed):
                added = dict(needed(export([option])).items() - default.items())
                equal_count = len(added.items() & installed.items())
                is_installed = added.keys() <= installed.keys()
                has_new_names = bool(added.keys() - default.keys())
                if is_installed and (equal_count or has_new_names):
                    equal_counts[option] = equal_count
        chosen: list[str] = []
        for option, _ in equal_counts.most_common():
            with contextlib.suppress(UvFailed):
                pins = export([*chosen, option])
                chosen.append(option)
        return pins

    def _extra_and_group_options(self) -> list[str]:
        """Return the `uv export` option for each of the project's extras and dependency groups."""
        metadata = read_metadata(self._manifest)
        extras = metadata.get("project", {}).get("optional-dependencies", ())
        groups = metadata.get("dependency-groups", ())
        return [f"--extra={extra}" for extra in extras] + [f"--group={group}" for group in groups]

    def _has_locked_wheels(self, pins: Sequence[Pin], python: str) -> bool:
        """False if one of these packages has wheels in the lock file, but none for this Python version."""
        lock = self._project.lock
        if lock is None:
            return True
        versions = _versions(pins)
        compatible_tag = re.compile(rf"-none-|-abi3-|-cp{python.replace('.', '')}-")
        for package in tomllib.loads(lock.read_text("utf-8")).get("package", ()):
            is_needed = (package["name"], package.get("version")) in versions
            if is_needed and "wheels" in package and not compatible_tag.search(str(package["wheels"])):
                return False
        return True


def pytorch_indexes(pins: Iterable[Pin]) -> list[str]:
    """Return the PyTorch index URLs that these packages come from. Its --find-links pages are not indexes."""
    index = re.compile(rf"{re.escape(PYTORCH_INDEX)}(nightly/)?{_BUILD}/?")
    return [url for pin in pins for url in pin.indexes if index.fullmatch(url)]


def _pytorch_index_for(requirement: str) -> str:
    """Return the index for a special build of PyTorch, or "" for any other requirement."""
    build = _PYTORCH_BUILD.fullmatch(requirement)
    channel = "nightly/" if ".dev" in requirement else ""
    return f"{PYTORCH_INDEX}{channel}{build[1]}" if build else ""


def _is_from_pytorch(pin: Pin) -> bool:
    return bool(pytorch_indexes([pin]))


def _with_indexes(lock_text: str, pins: Iterable[Pin]) -> list[Pin]:
    """Add the indexes that a uv.lock records to the pins, because `uv export` omits them."""
    urls: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for name, version, url in _IN_UV_LOCK.findall(lock_text):
        urls[name, version].append(url)
    return [pin._replace(indexes=tuple(urls[pin.name, pin.version])) for pin in pins]


def _merge_pins(*lists: Sequence[Pin]) -> list[Pin]:
    """Merge the lists, sorted by name. If several lists have the same package, the first list wins."""
    merged: list[Pin] = []
    for pins in lists:
        merged_names = {pin.name for pin in merged if pin.name}
        merged += [pin for pin in pins if pin.name not in merged_names]
    return sorted(merged, key=lambda pin: pin.name)


def _versions(pins: Iterable[Pin]) -> set[tuple[str, str]]:
    return {(pin.name, pin.version) for pin in pins if pin.version}
