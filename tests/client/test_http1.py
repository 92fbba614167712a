"""The client's HTTP/1.1 parser accepts responses split at any byte, and rejects invalid input instead of blocking."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.client.errors import ConnectionLost, ProtocolError
from taskd.client.http1 import HEAD_BYTES_MAX, ResponseReader, encode_request, query, quote


def parse(data: bytes, cuts: list[int] | None = None, *, has_eof: bool = False) -> tuple[ResponseReader, bytes]:
    """Feed `data` to a ResponseReader, split at the offsets in `cuts`. Return the reader and the body."""
    reader, body = ResponseReader(), b""
    offsets = [0, *sorted(cuts or []), len(data)]
    for start, end in pairwise(offsets):
        if data[start:end]:
            body += b"".join(reader.feed(data[start:end]))
    if has_eof:
        body += b"".join(reader.feed(b""))
    return reader, body


@st.composite
def chunked(draw: st.DrawFn) -> tuple[bytes, bytes]:
    """Generate a body and its chunked encoding."""
    parts = draw(st.lists(st.binary(min_size=1, max_size=40), max_size=6))
    extension = draw(st.sampled_from([b"", b";name=value"]))
    trailer = draw(st.sampled_from([b"", b"X-Sum: 1\r\n"]))
    encoded = b"".join(b"%x%b\r\n%b\r\n" % (len(part), extension, part) for part in parts)
    return b"".join(parts), encoded + b"0\r\n" + trailer + b"\r\n"


@given(chunked(), st.lists(st.integers(0, 300), max_size=8))
def test_chunked_body_parses_with_any_split(body: tuple[bytes, bytes], cuts: list[int]) -> None:
    data = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nX-A: b\r\n\r\n" + body[1]
    reader, decoded = parse(data, [cut for cut in cuts if cut < len(data)])
    assert decoded == body[0]
    assert (reader.status, reader.is_complete, reader.is_reusable) == (200, True, True)
    assert reader.headers["x-a"] == "b"


@given(st.binary(max_size=100), st.lists(st.integers(0, 150), max_size=5))
def test_content_length_body_parses_with_any_split(body: bytes, cuts: list[int]) -> None:
    data = b"HTTP/1.1 404 Not Found\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body)
    reader, decoded = parse(data, [cut for cut in cuts if cut < len(data)])
    assert (reader.status, decoded, reader.is_complete) == (404, body, True)


@given(st.binary(max_size=300))
def test_arbitrary_bytes_parse_or_raise(data: bytes) -> None:
    reader = ResponseReader()
    try:
        reader.feed(data or b"x")
        reader.feed(b"")
    except ProtocolError, ConnectionLost:
        return
    assert reader.is_complete


def test_body_without_length_ends_at_eof() -> None:
    reader, body = parse(b"HTTP/1.1 200 OK\r\n\r\nabc", has_eof=True)
    assert (body, reader.is_complete, reader.is_reusable) == (b"abc", True, False)


def test_empty_responses_complete_immediately() -> None:
    reader, _ = parse(b"HTTP/1.1 204 No Content\r\n\r\n")
    assert reader.is_complete
    reader, _ = parse(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
    assert (reader.is_complete, reader.is_reusable) == (True, False)
    reader, _ = parse(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")
    assert not reader.is_reusable


def test_100_continue_is_skipped() -> None:
    reader, body = parse(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nx")
    assert (reader.status, body) == (200, b"x")


@pytest.mark.parametrize(
    "data",
    [
        b"SSH-2.0-OpenSSH_9.2\r\n\r\n",
        b"HTTP/1.1 OK\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nxy",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n+1\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nxyz",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1" * 5000,
        b"x" * (HEAD_BYTES_MAX + 1),
    ],
)
def test_invalid_http_is_rejected(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        parse(data)


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.1 200",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
    ],
)
def test_truncated_response_raises_connection_lost(data: bytes) -> None:
    with pytest.raises(ConnectionLost):
        parse(data, has_eof=True)


def test_request_encoding() -> None:
    assert encode_request("GET", "/a").startswith(b"GET /a HTTP/1.1\r\nHost: taskd\r\nUser-Agent: taskd/")
    assert b"Content-Length" not in encode_request("GET", "/a")
    posted = encode_request("POST", "/a", b"{}")
    assert posted.endswith(b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}")


@given(st.text(max_size=20))
def test_url_quoting_escapes_all_special_characters(text: str) -> None:
    from urllib.parse import unquote

    quoted = quote(text.encode("utf-8", "surrogatepass").decode("utf-8", "replace"))
    assert not set(quoted) & set(" /?&=#+\r\n")
    assert quote(unquote(quoted)) == quoted


def test_query_string_omits_none_and_empty_values() -> None:
    assert query(a=None, b="", c=0, d="x y") == "?c=0&d=x%20y"
    assert query() == ""
