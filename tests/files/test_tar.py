"""Our tar headers, cross-checked against Python's `tarfile` and GNU tar."""

import io
import os
import stat
import subprocess
import tarfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.errors import ProtocolError
from taskd.files import tar
from taskd.files.archive import read_members
from taskd.files.tar import NS_PER_S, Header
from tests.support.packing import write_paths

FLAGS = {stat.S_IFREG: tarfile.REGTYPE, stat.S_IFDIR: tarfile.DIRTYPE, stat.S_IFLNK: tarfile.SYMTYPE}
components = st.one_of(
    st.text("ab c", min_size=1, max_size=99),
    st.text(st.characters(exclude_characters="/\0", exclude_categories=["Cs"]), min_size=1),
    st.just("caf\udce9"),
)
names = st.lists(components, min_size=1, max_size=4).map("/".join)


@st.composite
def random_header(draw: st.DrawFn) -> Header:
    kind = draw(st.sampled_from(list(FLAGS)))
    size = draw(st.sampled_from([0, 1, 513, 8**11 - 1, 8**11, 1 << 50])) if kind == stat.S_IFREG else 0
    modified_ns = draw(st.integers(0, 8**11 - 1)) * NS_PER_S + draw(st.sampled_from([0, 1, 500_000_000]))
    target = draw(names) if kind == stat.S_IFLNK else ""
    return Header(draw(names), kind | draw(st.integers(0, 0o777)), size, modified_ns, target)


@given(random_header())
def test_taskd_tar_headers_are_readable_by_stdlib_tarfile(header: Header) -> None:
    assert next(tar.headers(io.BytesIO(tar.encode(header)))) == header
    with tarfile.open(fileobj=io.BytesIO(tar.encode(header)), mode="r:", encoding="utf-8") as reader:
        info = reader.next()
    assert info is not None
    assert (info.name, info.size, info.linkname) == (header.name, header.size, header.target)
    assert (info.type, info.mode) == (FLAGS[stat.S_IFMT(header.mode)], stat.S_IMODE(header.mode))
    assert info.mtime == pytest.approx(header.modified_ns / NS_PER_S, abs=1e-5)


@given(random_header(), st.sampled_from([tarfile.PAX_FORMAT, tarfile.GNU_FORMAT, tarfile.USTAR_FORMAT]))
def test_stdlib_tarfile_headers_are_readable_by_taskd(header: Header, form: int) -> None:
    header.modified_ns -= header.modified_ns % NS_PER_S
    info = tarfile.TarInfo(header.name)
    info.type = FLAGS[stat.S_IFMT(header.mode)]
    info.mode = stat.S_IMODE(header.mode)
    info.size = header.size
    info.mtime = header.modified_ns // NS_PER_S
    info.linkname = header.target
    try:
        written = info.tobuf(form, "utf-8", "surrogateescape")
    except ValueError:
        return  # Not representable in ustar.
    read = next(tar.headers(io.BytesIO(written)))
    read.name = read.name.removesuffix("/")
    assert read == header


@given(random_header(), st.lists(st.tuples(st.integers(0, 1535), st.integers(0, 255)), min_size=1), st.booleans())
def test_corrupt_header_raises_only_protocol_error(
    header: Header, changes: list[tuple[int, int]], fixes_checksum: bool
) -> None:
    data = bytearray(tar.encode(header))
    for offset, value in changes:
        data[offset % len(data)] = value
    if fixes_checksum:
        data[148:156] = b"%06o\0 " % (sum(data[:148]) + 256 + sum(data[156:512]))
    with pytest.raises(ProtocolError):  # The end-of-archive marker is always missing.
        list(read_members(io.BytesIO(bytes(data) + b"x")))


@pytest.mark.parametrize("form", ["gnu", "oldgnu", "pax", "ustar"])
def test_files_round_trip_through_gnu_tar(tmp_path: Path, form: str) -> None:
    contents = {f"set/{'d' * 90}/{'f' * 90}": b"deep", os.fsdecode(b"set/caf\xe9"): b"x" * 513, "set/größe": b""}
    for name, content in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    ours = io.BytesIO()
    write_paths((tmp_path / "set",), ours)
    (tmp_path / "copy").mkdir()
    subprocess.run(["tar", "x"], cwd=tmp_path / "copy", input=ours.getvalue(), capture_output=True, check=True)
    theirs = subprocess.check_output(["tar", "c", f"--format={form}", "."], cwd=tmp_path / "copy")
    read = {header.name: b"".join(content) for header, content in read_members(io.BytesIO(theirs)) if header.is_file}
    assert read == contents
