"""A constant load of 30-second PHP jobs on booted machines, with a ledger of what the jobs and their clients saw.

The machines are set up as in docs/how-to/php.md, with taskd's default settings.
"""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from tests.install.deploy.lab import Lab, share_checkout
from tests.support import php_guide
from tests.support.cluster import eventually
from tests.support.package_index import write_files

MACHINES = (1, 2, 3)
LEDGER = "/var/lib/ledger/events"
CLIENTS_PER_MACHINE = 6  # In total more than two machines can serve, so that all three get jobs.

_SERVICE = f"""<?php
require __DIR__ . '/vendor/autoload.php';

function record(string $kind, string $subject, mixed $detail = ''): void
{{
    file_put_contents('{LEDGER}', "$kind $subject " . strtr("$detail", "\\n", ' ') . "\\n", FILE_APPEND);
}}

function submit(int $seconds, ?string $name = null): string
{{
    $name ??= ($seconds ? 'long-' : 'short-') . bin2hex(random_bytes(6));
    $startedAt = microtime(true);
    $id = (new Taskd\\Client())->submit(new Taskd\\Submission('shop.job', compact('name', 'seconds')));
    record('submitted', $name, microtime(true) - $startedAt);
    return $id;
}}

final class Job implements Taskd\\TaskInterface
{{
    public function execute(array $params): bool
    {{
        record('began', $params['name'], time());
        if ($params['seconds']) {{
            sleep($params['seconds']);
            submit(0);  // The job may have outlasted the start of a stop.
        }}
        record('ended', $params['name']);
        return true;
    }}
}}

return new Taskd\\Service(
    name: 'shop',
    url: 'http://127.0.0.1:8765/',
    password: trim(file_get_contents(__DIR__ . '/password')),
    tasks: ['shop.job' => Job::class],
    maxConcurrent: 8,
    timeout: '5m',
    retries: 0,
);
"""

# Client 0 submits a short job twice a second. Each of the others keeps one long job in progress.
_CLIENT = """<?php
require __DIR__ . '/service.php';
sleep(4 * $argv[1]);
while (!file_exists('/var/lib/ledger/finish')) {
    try {
        $argv[1] ? (new Taskd\\Client())->wait(submit(30), 900)->value() : submit(0);
    } catch (Throwable $error) {
        record('error', get_class($error), $error->getMessage());
    }
    usleep(500_000);
}
"""

_CLIENT_UNIT = """[Unit]
After=shop-tasks.service

[Service]
User=www-data
ExecStart=php /srv/shop/client.php %i

[Install]
WantedBy=multi-user.target
"""


class PhpLoad:
    """Deploys the service on all machines, which must already be a cluster, and starts the clients."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        share_checkout(lab)
        system = {path[1:]: text for path, text in php_guide.files("Run it in production").items()}
        write_files(lab.shared / "system", system | {"etc/systemd/system/client@.service": _CLIENT_UNIT})
        write_files(lab.shared / "project", {"service.php": _SERVICE, "client.php": _CLIENT})
        scripts = {
            "restricted.toml": php_guide.listing("[api.restricted_users]"),
            "composer.sh": php_guide.listing("composer init"),
        }
        write_files(lab.shared, scripts)
        lab.anna("cp -r /mnt/taskd . && composer config --global repo.packagist false && bash -e /mnt/composer.sh")
        lab.anna("cp /mnt/project/* shop && for host in lab2 lab3; do tar -c shop | ssh $host tar -x; done")
        for number in MACHINES:
            lab[number].run(f"""set -e
                cp -r /mnt/system/etc / && cp -r /home/anna/shop /srv && chown www-data /srv/shop/password
                cat /mnt/restricted.toml >> /etc/taskd/taskd.toml
                install -D -o www-data /dev/null {LEDGER}
                PATH=/usr/local/bin:$PATH taskd reload && gpasswd -a www-data taskd
                systemctl reload nginx && systemctl enable --now shop-tasks""")
        for number in MACHINES:
            lab[number].run(f"systemctl enable --now $(seq -f client@%g 0 {CLIENTS_PER_MACHINE})")

    @contextmanager
    def surviving(self, name: str, numbers: tuple[int, ...] = MACHINES) -> Iterator[None]:
        """Enter when these machines have just begun a long job, and check the ledger on exit."""
        eventually(lambda: all(self._has_young_job(number) for number in numbers), 240)
        started_at = time.monotonic()
        yield
        print(f"{name}: {time.monotonic() - started_at:.0f} s; so far: {self._check()}")

    def finish(self) -> None:
        """Stop the clients, and check that every submitted job ran exactly once and succeeded."""
        for number in MACHINES:
            self._lab[number].run("touch /var/lib/ledger/finish")
        for number in MACHINES:
            self._lab[number].until("! systemctl is-active 'client@*'", 240)
        tasks = "sudo taskd list --all --json --owner all --type shop.job"
        self._lab.anna_until(f'unfinished=$({tasks} --state unfinished) && test -z "$unfinished"', 240)
        print("in total:", self._check())
        assert self._lab.anna(f"""{tasks} | grep -v '"state": "succeeded"'; true""") == ""
        submitted, began, ended = ({name for name, _ in self._events(it)} for it in ("submitted", "began", "ended"))
        assert submitted <= began == ended  # A reboot can kill a client before it records a submission.

    def _check(self) -> str:
        assert self._events("error") == []
        starts = Counter(name for name, _ in self._events("began"))
        assert [name for name, count in starts.items() if count > 1] == []
        long_count = sum(name.startswith("long-") for name in starts)
        longest_s = max(float(seconds) for _, seconds in self._events("submitted"))
        return f"{long_count} long and {len(starts) - long_count} short jobs; longest submit {longest_s:.1f} s"

    def _has_young_job(self, number: int) -> bool:
        time.sleep(0.3)
        starts = self._events("began", (number,))
        return any(name.startswith("long-") and time.time() < int(began_utc) + 12 for name, began_utc in starts)

    def _events(self, kind: str, numbers: tuple[int, ...] = MACHINES) -> list[tuple[str, str]]:
        """Return the subject and detail of each ledger entry of this kind."""
        ledgers = ((self._lab.directory / f"lab{number}/root{LEDGER}").read_text() for number in numbers)
        entries = (line.split(" ", 2) for ledger in ledgers for line in ledger.split("\n")[:-1])
        return [(subject, detail) for entry_kind, subject, detail in entries if entry_kind == kind]
