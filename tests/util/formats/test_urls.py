"""Stripping credentials from URLs in the variables of a conda environment."""

import pytest

from taskd.util.formats.urls import strip_url_credentials


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("https://ann:secret@host/t/secret/channel?key=secret", "https://host/channel"),
        ("export DB='postgresql://lab:se@cret@db:5432/x?ssl=1'", "export DB='postgresql://lab@db:5432/x?ssl=1'"),
        ("redis://:secret@one,redis://:secret@two", "redis://@one,redis://@two"),
        ("jdbc:postgresql://db/x?password=secret&ssl=1", "jdbc:postgresql://db/x?password=&ssl=1"),
        ("ssh://git@host:22/t/repo@main", "ssh://git@host:22/t/repo@main"),
        ("docker://ubuntu:24.04@sha256:0a", "docker://ubuntu:24.04@sha256:0a"),
    ],
)
def test_credentials_are_stripped_from_urls(text: str, expected: str) -> None:
    assert strip_url_credentials(text) == expected
