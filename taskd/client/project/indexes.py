"""Reads the package indexes that a project configures. All other packages come from the worker's own index."""

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from taskd.client.project.discovery import PYPROJECT, REQUIREMENTS, UV_SETTINGS, Project, uv_settings
from taskd.client.project.requirements import Pin, options_in
from taskd.errors import InvalidRequest
from taskd.util.formats.urls import redact_password, strip_url_credentials

INDEX_OPTIONS = ("--index-url", "--extra-index-url", "--find-links")  # of a requirements.txt
Index = dict[str, Any]  # a table of `[[tool.uv.index]]`


def index_lines(project: Project) -> list[str]:
    """Return requirements.txt lines that add the project's indexes on a worker.

    `--index-url` becomes `--extra-index-url`, so that the worker's own index remains in use.
    """
    return [
        f"{option.replace('--index-url', '--extra-index-url')} {_require_remote(value)}"
        for option, value in _options(project)
        if option in INDEX_OPTIONS
    ]


def option_lines(project: Project) -> list[str]:
    """Return the lines of a requirements.txt that specify indexes."""
    return [f"{option} {value}" for option, value in _options(project) if option in INDEX_OPTIONS]


def default_index(project: Project) -> str:
    """Return the URL with which a requirements.txt replaces the default index, or ""."""
    return os.path.expandvars(dict(_options(project)).get("--index-url", ""))


def has_extra_index(project: Project) -> bool:
    """Whether the project's requirements.txt has --extra-index-url, with which pip treats all indexes as equal."""
    return "--extra-index-url" in dict(_options(project))


def _options(project: Project) -> Iterable[tuple[str, str]]:
    """Return (name, value) for each option in the project's requirements.txt; empty for other manifests."""
    assert project.manifest is not None
    return options_in(project.manifest) if project.manifest.name == REQUIREMENTS else ()


def project_indexes(project: Project, directories: Iterable[Path]) -> list[Index]:
    """Return the indexes in the uv settings of the project and of its packages in these directories.

    Raises InvalidRequest if one is a local directory.
    """
    assert project.manifest is not None
    root = project.settings_directory
    files = [project.manifest, root / UV_SETTINGS, *(directory / PYPROJECT for directory in (root, *directories))]
    return [index for file in dict.fromkeys(files) for index in _indexes_in(uv_settings(file))]


def searched_urls(project: Project, directories: Iterable[Path]) -> list[str]:
    """Return the URLs, without credentials, of the project's indexes that uv searches for any package.

    Raises InvalidRequest if one is a local directory.
    """
    urls = [value for option, value in _options(project) if option in INDEX_OPTIONS]
    urls += [index["url"] for index in project_indexes(project, directories) if not index.get("explicit")]
    for name in (PYPROJECT, UV_SETTINGS):
        settings = uv_settings(project.settings_directory / name)
        for table in (settings, settings.get("pip", {})):  # Workers run `uv pip`.
            urls += [*table.get("extra-index-url", ()), *table.get("find-links", ())]
    return list(dict.fromkeys(strip_url_credentials(str(url)) for url in urls))


def _indexes_in(settings: Mapping[str, Any]) -> Iterator[Index]:
    """Yield the indexes in these uv settings. Raises InvalidRequest if one, or a `find-links`, is a local path."""
    for location in settings.get("find-links", ()):
        _require_remote(location)
    urls = [*settings.get("extra-index-url", ()), *filter(None, [settings.get("index-url")])]
    for index in (*settings.get("index", ()), *({"url": url} for url in urls)):
        yield {**index, "url": _require_remote(str(index.get("url")))}


def _require_remote(location: str) -> str:
    """Return the location of an index unchanged. Raises InvalidRequest if it is a local path, which workers cannot
    read.
    """
    if not location.startswith(("http://", "https://", "${")):
        problem = f"the project takes packages from {redact_password(location)}, which the workers do not have"
        raise InvalidRequest(f"{problem}: put all its wheels into the directory wheelhouse/ of the project")
    return location


def normalize_url(url: str) -> str:
    """Strip the credentials and trailing slash from an index URL, so that it can be compared and shown."""
    return re.sub(r"(?<=://)[^/]*@", "", url).rstrip("/")


def index_pins(pins: Iterable[Pin], indexes: Sequence[Index]) -> str:
    """Return a pyproject.toml that ties each package to the index that it was resolved from.

    Without it, a worker would not use an index that is `explicit`, or only listed in a script's header. Returns "" if
    no package comes from these indexes.
    """
    by_url = {normalize_url(index["url"]): index for index in reversed(indexes)}
    used: dict[str, Index] = {}
    sources: dict[str, list[dict[str, str]]] = {}
    requirements = []
    for pin in pins:
        if url := next((url for url in map(normalize_url, pin.indexes) if url in by_url), ""):
            name = _unused_name(by_url[url], used.values())
            index = used.setdefault(url, {**by_url[url], "name": name, "explicit": True, "default": False})
            sources.setdefault(pin.name, []).append({"index": index["name"], "marker": pin.marker})
            requirements.append(pin.line.partition(" --hash=")[0])
    project = {"name": "taskd-index-pins", "version": "0", "dependencies": requirements}
    settings = {"index": list(used.values()), "sources": sources}
    return f"project = {_to_toml(project)}\ntool.uv = {_to_toml(settings)}\n" if used else ""


def _unused_name(index: Index, others: Iterable[Index]) -> str:
    """Return an index name that none of `others` has, preferably its own, by which uv looks up its credentials."""
    used_names = [other["name"] for other in others]
    return str(index["name"]) if index.get("name") not in (None, *used_names) else f"taskd-index-{len(used_names)}"


def _to_toml(value: object) -> str:
    """Serialize a value as one line of TOML. Empty strings in tables are omitted."""
    if isinstance(value, dict):
        pairs = (f"{json.dumps(key)} = {_to_toml(item)}" for key, item in value.items() if item != "")
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_to_toml, value))}]"
    return json.dumps(value, ensure_ascii=False, default=str)
