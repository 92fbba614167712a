"""Archive contents, and defenses against malicious archives."""

import gzip
import io
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from taskd.errors import InvalidRequest, ProtocolError
from taskd.files import archive
from taskd.files.archive import HashingWriter, read_headers
from taskd.files.new_tree import NewTree
from taskd.files.patterns import matches
from taskd.files.results import InputTree, ResultSearch, file_state, pack_results
from taskd.files.tar import Header
from taskd.files.writing import replace_file
from tests.support.packing import write_paths


def packed(*paths: object) -> io.BytesIO:
    file = io.BytesIO()
    write_paths(paths, file)
    return io.BytesIO(file.getvalue())


def unpack(file: io.BytesIO, directory: int) -> list[str]:
    """Unpack as a worker does, and return the names of the regular files."""
    written: list[str] = []
    tree = NewTree(directory)
    tree.unpack(file, lambda name, status: written.append(name))
    tree.finish()
    return written


def search_results(directory, patterns, sent=None, warn=print):
    search = ResultSearch(str(directory), "", patterns, InputTree(sent or {}, {}), warn)
    search.run()
    return search


def digest_of(*paths: object) -> str:
    write_paths(paths, writer := HashingWriter())
    return writer.name


def fill(directory: Path, files: dict[str, str]) -> Path:
    """Create files from a mapping of names to contents."""
    for name, text in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return directory


def names(directory: Path) -> list[str]:
    """Return the sorted relative paths of everything under `directory`."""
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


@pytest.fixture
def work_dir(tmp_path: Path) -> Path:
    (tmp_path / "here").mkdir()
    return tmp_path / "here"


@pytest.fixture
def work_dir_fd(work_dir: Path):
    fd = os.open(work_dir, os.O_RDONLY)
    yield fd
    os.close(fd)


# -- Input files -------------------------------------------------------------------------------------------------------


def test_input_paths_are_unpacked_under_their_base_names(tmp_path, work_dir, work_dir_fd):
    fill(tmp_path, {"sim/main": "print()", "sim/lib/data": "1", "alone": "2", "sim/__pycache__/main": "compiled"})
    fill(tmp_path, {"sim/env/lib": "", "sim/env/pyvenv.cfg": "", "sim/.git/config": ""})
    (tmp_path / "sim/run").symlink_to("./main")
    (tmp_path / "sim/main").chmod(0o700)
    os.utime(tmp_path / "alone", (1e9, 1e9 + 0.5))
    unpack(packed(f"{tmp_path}/sim/", tmp_path / "alone"), work_dir_fd)
    assert names(work_dir) == ["alone", "sim", "sim/lib", "sim/lib/data", "sim/main", "sim/run"]
    assert os.access(work_dir / "sim/main", os.X_OK)
    assert (work_dir / "sim/run").readlink() == Path("./main")
    assert (work_dir / "alone").stat().st_mtime == 1e9 + 0.5
    assert packed(f"{tmp_path}/sim/.").getvalue() != packed(f"{tmp_path}/sim").getvalue()


def test_identical_files_have_same_digest_until_one_changes(tmp_path, monkeypatch):
    fill(tmp_path, {"a/sim/b": "1", "c/sim/b": "1"})
    for path in tmp_path.glob("*/sim/b"):
        os.utime(path, (5, 5))
    os.utime(tmp_path / "a/sim", (7, 7))  # Python creates `__pycache__` there, which is not sent.
    monkeypatch.chdir(tmp_path / "a")
    name = digest_of(".")
    monkeypatch.chdir(tmp_path / "c")
    assert digest_of(".") == name
    os.utime("sim/b", (6, 6))
    assert digest_of(".") != name


def test_long_and_non_utf8_names_round_trip_and_are_readable_by_tar(tmp_path, work_dir, work_dir_fd):
    strange = os.fsdecode(b"latin-\xe9\n")
    fill(tmp_path, {f"x/{'long' * 60}/{'y' * 200}": "deep", f"x/{strange}": ""})
    (tmp_path / "x/link").symlink_to(f"{'long' * 60}/{'y' * 200}")
    unpack(packed(tmp_path / "x"), work_dir_fd)
    assert names(work_dir / "x") == names(tmp_path / "x")
    assert (work_dir / "x/link").read_text() == "deep"
    listed = subprocess.run(["tar", "t"], input=packed(tmp_path / "x").getvalue(), capture_output=True, check=True)
    assert len(listed.stdout.splitlines()) == 5


@pytest.mark.parametrize("target", ["/etc/passwd", "../other", "lib/../../other", "lib/../file"])
def test_symlink_that_may_point_outside_input_directory_is_rejected(tmp_path, target):
    (tmp_path / "sim").mkdir()
    (tmp_path / "sim/link").symlink_to(target)
    with pytest.raises(InvalidRequest, match="sim/link' is a symlink that points outside"):
        digest_of(tmp_path / "sim")


def test_two_files_with_same_base_name_are_rejected(tmp_path):
    fill(tmp_path, {"a/run": "1", "b/run": "2"})
    with pytest.raises(InvalidRequest, match="would both be sent as 'run'"):
        digest_of(tmp_path / "a/run", tmp_path / "b/run")


# -- Results -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pattern", "wanted", "not_wanted"),
    [
        ("result-*.csv", "result-7.csv", "results/result-7.csv"),
        ("out/", "out/deep/.hidden", "outer"),
        ("out", "out/x", "x/out"),
        ("*", "deep/file", ".bashrc"),
        (".", ".git/HEAD", ""),
        ("**/*.csv", "top.csv", "top.txt"),
        ("**/*.csv", "a/b/c/deep.csv", "a/.hidden/deep.csv"),
        ("a/**/x", "a/x", "b/x"),
        ("a/**", "a/b/c", "a/.b"),
        ("v[1].txt", "v[1].txt", "v[2].txt"),
        ("[^A].log", "b.log", "A.log"),
        ("v[1].txt", "v1.txt", "v2.txt"),
        ("[.]bashrc", "", ".bashrc"),
        ("?ssh/*", "", ".ssh/authorized_keys"),
        ("*/*.csv", "a/b.csv", "b.csv"),
        (".hidden*", ".hidden-1", "hidden"),
        (".", "a", "../a"),
        (".*", ".a", "../a"),
        ("..", "../a", "../../a"),
        ("./../out/*", "../out/a", "out/a"),
    ],
)
def test_fetch_pattern_matching(pattern, wanted, not_wanted):
    assert not wanted or matches(wanted, [pattern])
    assert not not_wanted or not matches(not_wanted, [pattern])


def results(directory, *patterns, skip=None):
    """Return the contents of the result files by name, and the warnings."""
    file, warnings = io.BytesIO(), []
    count = pack_results(search_results(directory, patterns, skip, warnings.append).members(), file, warnings.append)
    file.seek(0)
    with tarfile.open(fileobj=file) as tar:
        files = {member.name: (tar.extractfile(member) or io.BytesIO()).read() for member in tar}
    assert count == len(files)
    return files, warnings


def test_results_are_new_or_changed_files_matching_fetch_patterns(work_dir):
    fill(work_dir, {"sent": "1", "changed": "1", "out/new": "22", "private": ""})
    before = {name: file_state((work_dir / name).stat()) for name in ("sent", "changed")}
    (work_dir / "changed").write_text("2")
    assert results(work_dir, "sent", "changed", "out/", skip=before) == ({"changed": b"2", "out/new": b"22"}, [])


@pytest.mark.parametrize("name", ["plain", "é" * 100, "caf\udce9"])
def test_mtimes_keep_nanosecond_precision(work_dir, work_dir_fd, tmp_path, name):
    source = fill(tmp_path / "source", {name: "1"})
    os.utime(source / name, ns=(0, 1_700_000_000_000_000_001))
    file = io.BytesIO()
    pack_results(search_results(source, ["."]).members(), file, print)
    assert unpack(io.BytesIO(file.getvalue()), work_dir_fd) == [name]
    assert (work_dir / name).stat().st_mtime_ns == 1_700_000_000_000_000_001


@pytest.mark.parametrize(
    "headers",
    [
        {"path": "../x"},
        {"path": "a\0b"},
        {"mtime": "nan"},
        {"size": "-1"},
        {"GNU.sparse.size": "9"},
        {"x": "y" * 99_999},
    ],
)
def test_malicious_pax_headers_are_rejected(work_dir, work_dir_fd, headers):
    member = tarfile.TarInfo("file")
    member.pax_headers = headers
    with pytest.raises(ProtocolError):
        unpack(io.BytesIO(member.tobuf(tarfile.PAX_FORMAT) + bytes(1024)), work_dir_fd)
    assert not names(work_dir)


def test_symlinks_in_results_are_dereferenced(work_dir, tmp_path):
    scratch = fill(tmp_path / "scratch", {"far": "1"})
    fill(work_dir, {"checkpoints/7.pt": "7"})
    (work_dir / "best.pt").symlink_to("checkpoints/7.pt")
    (work_dir / "out").symlink_to(scratch)
    assert results(work_dir, "best.pt", "out/*") == ({"best.pt": b"7", "out": b"", "out/far": b"1"}, [])


def test_results_include_vcs_venv_and_cache_directories(work_dir):
    fill(work_dir, {"repo/.git/HEAD": "1", "repo/venv/pyvenv.cfg": "2", "repo/__pycache__/a.pyc": "3"})
    (work_dir / "repo/empty").mkdir()
    files, warnings = results(work_dir, "repo/")
    assert sorted(files) == ["repo/.git/HEAD", "repo/__pycache__/a.pyc", "repo/empty", "repo/venv/pyvenv.cfg"]
    assert not warnings


def test_unreadable_result_files_and_unmatched_fetch_patterns_are_reported(work_dir):
    fill(work_dir, {"out/good": "1"})
    os.mkfifo(work_dir / "out/pipe")
    (work_dir / "out/dangling").symlink_to("nowhere")
    (work_dir / "out/loop").symlink_to(work_dir / "out")
    files, warnings = results(work_dir, "out", "model.pt", "*.log")
    assert files == {"out/good": b"1"}
    assert warnings == [
        "not returned: 'out/dangling' cannot be read: No such file or directory",
        "not returned: 'out/loop' is a link to a directory that contains it",
        "not returned: 'out/pipe' is neither a file nor a directory",
    ]
    assert search_results(work_dir, ["out", "model.pt", "*.log"]).unmatched == ["model.pt", "*.log"]


@pytest.mark.parametrize("pattern", ["*", "*.csv", "**/*.csv", "a/**/c*", "*/*", "**/.h*", "?/[bc]/*", "**/b/*"])
def test_fetch_patterns_match_same_files_as_bash(work_dir, pattern):
    names = ["1.csv", ".h.csv", "a/2.csv", "a/.hid/3.csv", "a/b/4.csv", "a/b/c/5.txt", "a/c.txt", "d/b/.h", "d/c/6"]
    fill(work_dir, dict.fromkeys(names, ""))
    line = f"for match in {pattern}; do case $match in */) ;; *) find $match -type f;; esac; done"
    found = subprocess.check_output(["bash", "-O", "globstar", "-O", "nullglob", "-c", line], cwd=work_dir, text=True)
    assert results(work_dir, pattern)[0].keys() == set(found.split())


@pytest.mark.parametrize(("text", "sent"), [("123456", b"1234"), ("1", b"1\0\0\0")])
def test_file_modified_while_packing_keeps_original_size(work_dir, text, sent):
    fill(work_dir, {"a": "1234"})

    found = search_results(work_dir, ["*"]).members()
    (work_dir / "a").write_text(text)
    file = io.BytesIO()
    assert pack_results(found, file, print) == 1
    assert file.getvalue()[-(512 + 1024) :] == sent.ljust(512 + 1024, b"\0")


def test_replace_file_does_not_write_in_place(work_dir):
    fill(work_dir, {"log": "old"})
    with (work_dir / "log").open() as old:
        replace_file(str(work_dir / "log"), Header("log", 0o644), [b"new"])
        assert old.read() == "old"
    assert (work_dir / "log").read_text() == "new"
    assert names(work_dir) == ["log"]


# -- Attacks -----------------------------------------------------------------------------------------------------------


def malicious_archive(*members: tarfile.TarInfo | str, **fields: object) -> io.BytesIO:
    """Build an archive from `members`. Those given as plain names get the attributes in `fields`."""
    file = io.BytesIO()
    for member in members:
        info = tarfile.TarInfo(member) if isinstance(member, str) else member
        if isinstance(member, str):
            for field, value in fields.items():
                setattr(info, field, value)
        file.write(info.tobuf(tarfile.GNU_FORMAT) + b"x".ljust(512, b"\0") * bool(info.size))
    file.write(bytes(1024))
    file.seek(0)
    return file


def link(name: str, target: str) -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type, info.linkname = tarfile.SYMTYPE, target
    return info


@pytest.mark.parametrize("name", ["../evil", "/tmp/evil", "good/../../evil", "good/.."])
def test_path_traversal_is_rejected(work_dir, work_dir_fd, name):
    with pytest.raises(ProtocolError, match="outside its directory"):
        unpack(malicious_archive("good", name, size=1), work_dir_fd)
    assert names(work_dir.parent) == ["here", "here/good"]


@pytest.mark.parametrize(
    "members",
    [
        [link("a", "/tmp"), "a/x"],
        [link("b/up", ".."), link("b/out", "up/..")],
        [link("a", "b"), "b/y", "a/x"],
        [link("deep/er/a", "../.."), link("deep/er/a/out", "../..")],
        [link("a", "b"), "a"],
        ["twice", "twice"],
    ],
)
def test_writes_through_symlinks_and_duplicate_members_are_rejected(work_dir, work_dir_fd, members):
    with pytest.raises(InvalidRequest, match=r"points outside|two of the files"):
        unpack(malicious_archive(*members, size=1), work_dir_fd)
    assert all(path.resolve().is_relative_to(work_dir) for path in work_dir.rglob("*"))
    assert not (work_dir / "b/x").exists()


def test_unpacking_drops_device_files_file_ownership_and_setuid_bits(work_dir, work_dir_fd):
    device, pipe = tarfile.TarInfo("device"), tarfile.TarInfo("pipe")
    device.type, pipe.type = tarfile.CHRTYPE, tarfile.FIFOTYPE
    tool = tarfile.TarInfo("tool")
    tool.mode, tool.uid, tool.size, tool.mtime = 0o6755, 12345, 1, 1 << 70
    assert unpack(malicious_archive(device, pipe, tool), work_dir_fd) == ["tool"]
    status = (work_dir / "tool").stat()
    assert (status.st_mode & 0o7777, status.st_uid) == (0o755, os.getuid())


def test_oversized_and_malformed_archives_are_rejected_from_headers(monkeypatch):
    huge = malicious_archive("good", size=1).getvalue()[:1024] + malicious_archive("huge", size=1 << 40).getvalue()
    long_name = malicious_archive("name", size=8192, type=tarfile.GNUTYPE_LONGNAME).getvalue()[:512]
    monkeypatch.setattr(archive, "MEMBERS_MAX", 3)
    for evil in (
        io.BytesIO(huge),  # a terabyte that is not in the archive
        malicious_archive("good", "sparse", size=0, type=tarfile.GNUTYPE_SPARSE),
        malicious_archive("hard", type=tarfile.LNKTYPE, linkname="/etc/passwd"),
        malicious_archive("negative", size=-512),
        malicious_archive("enormous", size=1 << 80),
        io.BytesIO(long_name + b"x" * 8192 + malicious_archive("short").getvalue()),  # It would be read into memory.
        malicious_archive("a", "b", "c", "d", size=1),
        io.BytesIO(malicious_archive("cut", size=1).getvalue()[:-1024]),
        io.BytesIO(b"not tar" * 100),
    ):
        with pytest.raises(ProtocolError):
            list(read_headers(evil))


def test_archive_with_too_many_implicit_parent_directories_is_rejected(monkeypatch):
    monkeypatch.setattr(archive, "IMPLIED_DIRECTORIES_MAX", 9)
    for evil in (
        malicious_archive("a/b/c/d/e/f/file", "g/h/i/j/k/l/file", size=1),
        malicious_archive("d/" * 201 + "file", size=1),
    ):
        with pytest.raises(ProtocolError):
            list(read_headers(evil))


def test_decompressed_size_of_inline_archive_is_limited():
    assert len(archive.decompress(gzip.compress(bytes(1 << 22)))) == archive.INLINE_BYTES_MAX
    with pytest.raises(ProtocolError, match="corrupt"):
        archive.decompress(b"not gzip")
