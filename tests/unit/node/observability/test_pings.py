"""The groups that may open ping sockets."""

import pytest

from formation.node.observability.pings import allow_pings, allowed_groups


@pytest.mark.parametrize(("before", "after"), [("1\t0\n", range(70, 80)), ("5\t5\n", range(5, 6))])
def test_only_an_empty_range_is_replaced(tmp_path, before, after):
    (file := tmp_path / "range").write_text(before)
    allow_pings(range(70, 80), file)
    assert allowed_groups(file) == after
