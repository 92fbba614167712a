"""Runs the example programs in docs/how-to/postgresql-transactions.md verbatim."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.markdown import fences
from tests.support.postgres_server import Server

PAGE = Path(__file__).parents[2] / "docs" / "how-to/postgresql-transactions.md"
PROGRAMS = {
    "python": [sys.executable, "-c", "import psycopg"],
    "php": ["php", "-r", "exit((int) !extension_loaded('pdo_pgsql'));"],
}


@pytest.mark.parametrize("language", PROGRAMS)
def test_example_program_submits_a_task(database: Server, language: str) -> None:
    program = PROGRAMS[language]
    if shutil.which(program[0]) is None or subprocess.run(program, capture_output=True, check=False).returncode:
        pytest.skip(f"requires {language} with a PostgreSQL driver")
    (text,) = (text for name, text, _ in fences(PAGE.read_text()) if name == language and "taskd_outbox" in text)
    env = {**os.environ, "PGHOST": str(database.directory)}
    subprocess.run([program[0], program[1][:2], text], env=env, check=True, timeout=60)
    rows = database.psql("SELECT number, customer, tasks.task->'params', made_by FROM orders, taskd_outbox.tasks")
    assert rows == '42|anna|{"order": 42}|shop'
