"""How a task's files are split into archives."""

import random
import stat
from statistics import mean

import pytest

from taskd.client.files.parts import (
    ARCHIVES_MAX,
    PARTS_MAX,
    UNSPLIT_BYTES_MAX,
    Members,
    estimate_weight,
    split_into_parts,
)
from taskd.files.archive import Member

MIB = 1 << 20


def file(name: str, size: int = 8000) -> Member:
    return Member(name, stat.S_IFREG | 0o644, size)


def images(directory: str, count: int = 4000) -> list[Member]:
    return [file(f"{directory}/{number:06}.jpg") for number in range(count)]


def parts_of(members: Members) -> list[Members]:
    return split_into_parts([], [members])[1][0]


def new_parts(before: Members, after: Members) -> list[Members]:
    old = parts_of(before)
    return [part for part in parts_of(after) if part not in old]


@pytest.mark.parametrize("seed", range(20))
def test_adding_input_file_changes_few_archives_and_loses_no_file(seed: int) -> None:
    rng = random.Random(seed)
    sizes = rng.choice([[0], [100, 20_000], [10, MIB - 1, MIB, 50 * MIB]])
    before = [file(f"set/{rng.random()}", rng.choice(sizes)) for _ in range(rng.choice([5, 40, 3000]))]
    after = [*before, file(f"set/{rng.random()}", rng.choice(sizes))]
    rng.shuffle(after)
    parts = parts_of(after)
    assert all(parts)
    assert len(parts) <= PARTS_MAX
    assert sorted(member.name for part in parts for member in part) == sorted(member.name for member in after)
    if estimate_weight(before) > UNSPLIT_BYTES_MAX:
        assert len(new_parts(before, after)) <= 5


def test_adding_one_image_to_dataset_reuploads_about_an_eighth_of_it() -> None:
    shares = []
    for number in range(30):
        before = images(f"set{number}")
        (part, *_) = new_parts(before, [*before, file(f"set{number}/{number * 130:06}b.jpg")])
        shares.append(len(part) / len(before))
    assert mean(shares) < 0.16


def test_large_files_are_archived_separately_from_source_code() -> None:
    large = [file("model.bin", 500 * MIB), file("src/table.csv", 2 * MIB), file("src/table.db", 90 * MIB)]
    code = [file(name) for name in ("main.py", "model.py", *(f"src/{number}.py" for number in range(50)))]
    parts = parts_of([*large, *code])
    assert parts[-3:] == [[member] for member in large]
    assert len(parts) <= 6, "small files must not be split into many small archives"


def test_small_input_paths_share_one_archive() -> None:
    sent, data = split_into_parts([[file("b")], images("set"), [file("a")]], [images("small", 10)])
    assert sent[0] == [file("a"), file("b")]
    assert (len(sent), len(data[0])) == (1 + PARTS_MAX, 1)


@pytest.mark.parametrize(("sent_count", "data_count"), [(3, 0), (0, 16), (5, 5), (100, 16)])
def test_archive_count_per_task_is_limited(sent_count: int, data_count: int) -> None:
    sources = [
        [file(f"{directory}/{number}", 9 * MIB) for number in range(20)] for directory in range(sent_count + data_count)
    ]
    sent, data = split_into_parts(sources[:sent_count], sources[sent_count:])
    assert ARCHIVES_MAX - len(sources) < len(sent) + sum(map(len, data)) <= ARCHIVES_MAX
    assert sum(map(len, sent)) == 20 * sent_count
