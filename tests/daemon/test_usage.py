"""Tests for a worker's usage measurements and change reporting, against a fake /proc."""

from pathlib import Path

from msgspec.structs import replace

from taskd.daemon.worker.usage import UsageMeter, is_large_change
from taskd.protocol.messages import GpuUsage, Usage

GPU = GpuUsage("0", "T4", 1600, 0, 0.0, is_used_outside=False)
IDLE = Usage(8, 0.01, 1000, 900, 1000, (GPU,))


async def test_cpu_load_is_mean_since_last_reading(tmp_path: Path) -> None:
    meter = UsageMeter(tmp_path / "missing", tuple, tmp_path)
    assert await meter.measure() == Usage(0, 0.0, 0, 0, None)
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text("MemTotal:  16 kB\nMemFree:  1 kB\nMemAvailable:  4 kB\n")
    (tmp_path / "proc/stat").write_text("cpu  900 0 0 100 0 0 0 0 0 0\ncpu0 1\ncpu1 1\nintr 5\n")
    await meter.measure()
    (tmp_path / "proc/stat").write_text("cpu  910 10 5 150 25 0 0 0 7 0\ncpu0 1\ncpu1 1\nintr 5\n")
    assert await meter.measure() == Usage(2, 0.25, 16 << 10, 4 << 10, None)


def test_only_large_resource_usage_changes_are_reported_immediately() -> None:
    small = Usage(8, 0.06, 1000, 880, 950, (replace(GPU, load=0.05, memory_used_bytes=20),))
    assert not is_large_change(IDLE, small)
    for large in (
        replace(IDLE, cpu_load=0.2),
        replace(IDLE, memory_available_bytes=800),
        replace(IDLE, disk_free_bytes=800),
        replace(IDLE, gpus=()),
        replace(IDLE, gpus=(replace(GPU, is_used_outside=True),)),
        replace(IDLE, gpus=(replace(GPU, load=None),)),
    ):
        assert is_large_change(IDLE, large), large
