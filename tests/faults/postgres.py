"""Faults in a PostgreSQL database shared by the schedulers."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

import pytest

from taskd.worker.supervisor.process_tree import descendants
from tests.faults.fault import WHOLE_CLUSTER, Fault
from tests.faults.lab import LEADER, STANDBY, Lab
from tests.faults.processes import stopped
from tests.support.postgres_server import ADMIN, DATABASE, Server, find_postgres_bin


@dataclass
class _DatabaseFault(Fault):
    @property
    def machines(self) -> tuple[str, ...]:
        return (WHOLE_CLUSTER, LEADER, STANDBY)  # The database is not a node.

    def prepare(self, lab: Lab) -> None:
        if find_postgres_bin() is None:
            pytest.skip("needs a PostgreSQL server: apt install postgresql")
        self.server = lab.cleanup.enter_context(closing(Server(is_durable=True)))
        self.use(lab, self.server)

    def use(self, lab: Lab, *servers: Server) -> None:
        hosts = ",".join(str(server.directory) for server in servers)
        for machine in (LEADER, STANDBY):
            lab.settings[machine]["TASKD_STORE_URL"] = f"postgresql://{ADMIN}@/{DATABASE}?host={hosts}"

    def processes(self) -> list[int]:
        postmaster = int((self.server.directory / "data/postmaster.pid").read_text().split()[0])
        return [postmaster, *descendants(postmaster)]


@dataclass
class DatabaseCrashed(_DatabaseFault):
    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        self.server.stop()
        yield
        self.server.start()


@dataclass
class DatabaseFrozen(_DatabaseFault):
    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with stopped(self.processes()):
            yield


@dataclass
class FrozenUntilFailover(_DatabaseFault):
    """The primary freezes permanently. The repair promotes its synchronous replica."""

    def prepare(self, lab: Lab) -> None:
        super().prepare(lab)
        self.replica = lab.cleanup.enter_context(closing(Server(is_durable=True, standby_of=self.server)))
        self.server.psql("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()")
        self.use(lab, self.server, self.replica)

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        lab.cleanup.enter_context(stopped(self.processes()))
        yield
        self.replica.psql("SELECT pg_promote()")


@dataclass
class DatabaseReadOnly(_DatabaseFault):
    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        self.server.psql("ALTER SYSTEM SET default_transaction_read_only = on; SELECT pg_reload_conf()")
        yield
        self.server.psql("ALTER SYSTEM RESET default_transaction_read_only; SELECT pg_reload_conf()")
