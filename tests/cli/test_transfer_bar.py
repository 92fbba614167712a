"""The upload and download progress bar."""

from taskd.cli.files import TransferBar

MIB = 1 << 20


def test_progress_bar_shows_transfer_rate_and_is_erased_when_done() -> None:
    bar = TransferBar()
    assert bar.update(1, 80 * MIB, 10.0) is None
    assert bar.update(20 * MIB, 80 * MIB, 12.0) == "files [#####---------------] 20MiB of 80MiB  10MiB/s"
    assert bar.update(0, 0, 13.0) == ""
    assert bar.update(1, 80 * MIB, 20.0) is None, "the next transfer restarts the timer"
    assert bar.update(0, 0, 20.1) is None, "a short transfer writes nothing"


def test_progress_bar_redraws_at_most_ten_times_per_second() -> None:
    bar = TransferBar()
    texts = [bar.update(millisecond, 5000, millisecond / 1000) for millisecond in range(2500)]
    assert 15 <= len([text for text in texts if text]) <= 20
