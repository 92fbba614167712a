"""Storing and reading archives."""

from hashlib import sha256
from uuid import uuid4


def path_for(content):
    return f"/v1/files/{sha256(content).hexdigest()}"


def test_archive_can_be_read_once_it_is_stored(api):
    content = uuid4().bytes
    assert api.error("GET", path_for(content)) == (404, "not_found", None)
    for _ in range(2):
        assert api.ok("PUT", path_for(content), content) == {"copies": 1}
    assert api.get(path_for(content)) == content


def test_archive_name_must_be_a_digest(api):
    assert api.error("PUT", "/v1/files/name", b"bytes") == (404, "not_found", None)


def test_archive_that_does_not_match_its_name_is_not_stored(api):
    path = path_for(uuid4().bytes)
    assert api.error("PUT", path, b"other bytes") == (409, "conflict", None)
    assert api.error("GET", path) == (404, "not_found", None)
