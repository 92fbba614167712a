"""The tests. tests/support has what they share."""

import pytest

pytest.register_assert_rewrite("tests.support")  # So its assertions show their values too.
