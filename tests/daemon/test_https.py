"""A second daemon on a machine keeps retrying the HTTPS port, even if the certificate is broken when the port
frees up.
"""

import asyncio
import socket
from pathlib import Path
from typing import Any

import pytest

from taskd.api.server.https import CERTIFICATE_NAME
from taskd.api.server.rate_limits import UserLimits
from taskd.config.settings import load
from taskd.daemon import https as https_module
from taskd.daemon.https import HttpsServer
from tests.support.fake_service import FakeService

WAIT_S = 20.0  # Never reached, unless something is broken.


async def test_broken_certificate_is_logged_once_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scale_time
) -> None:
    lines: asyncio.Queue[str] = asyncio.Queue()
    attempts: asyncio.Queue[None] = asyncio.Queue()

    def log(level: str, text: str, **fields: Any) -> None:
        if level != "info":
            lines.put_nowait(f"{text}: {fields['reason']}")

    monkeypatch.setattr(https_module, "log", log)
    scale_time(0.001)
    other = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{other.getsockname()[1]}"
    (tmp_path / "taskd.toml").write_text(f'[node]\nkey_file = "{tmp_path}/key"\n[api]\nlisten = ["{address}"]\n')
    config = load(tmp_path / "taskd.toml", {}, {})
    https = HttpsServer(FakeService().api, config, UserLimits(config.api.requests_per_s_max))
    assert not await https.open()
    assert "until the port is free" in await lines.get()

    certificate = tmp_path / CERTIFICATE_NAME
    good = certificate.read_bytes()
    certificate.write_bytes(good[:100])  # Half written.
    real_open = https.open
    monkeypatch.setattr(https, "open", lambda: (attempts.put_nowait(None), real_open())[1])
    waiting = asyncio.create_task(https.retry_until_open())
    other.close()
    async with asyncio.timeout(WAIT_S):
        for _ in range(3):
            await attempts.get()
        assert str(certificate) in await lines.get()
        assert not waiting.done()
        certificate.write_bytes(good)
        await waiting
    assert lines.empty(), "the same error is logged only once"
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("127.0.0.1", int(address.rpartition(":")[2])))
    await https.close()
