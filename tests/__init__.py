"""The test suite. Shared helpers are in tests/support."""

import pytest

pytest.register_assert_rewrite("tests.support")  # So that its failed assertions show values too.
