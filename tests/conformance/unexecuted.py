"""Runs the suite against the fake only, and prints the fake's methods that it never called, as one line of JSON."""

import inspect
import json
import sys
from pathlib import Path

import pytest

from tests.support.fake_service import FakeService, FakeWatch
from tests.support.scripted_service import ScriptedService

TOOL_ID = 3  # Not one of the IDs that are reserved for debuggers, coverage and profilers.


def method_code():
    for owner in (FakeService, FakeWatch, ScriptedService):
        for member in vars(owner).values():
            function = member.fget if isinstance(member, property) else member
            if inspect.isfunction(function):
                yield function.__code__


def main():
    unexecuted = {code.co_qualname for code in method_code()}
    monitoring = sys.monitoring
    monitoring.use_tool_id(TOOL_ID, __name__)
    monitoring.register_callback(
        TOOL_ID, monitoring.events.PY_START, lambda code, _offset: unexecuted.discard(code.co_qualname)
    )
    for code in method_code():
        monitoring.set_local_events(TOOL_ID, code, monitoring.events.PY_START)
    exit_code = pytest.main([str(Path(__file__).parent), "-k", "fake_backend", "-p", "no:cacheprovider"])
    print(json.dumps(sorted(unexecuted)))
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
