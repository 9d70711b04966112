"""The stored form of a LAN problem, which older nodes read and write."""

import pytest

from formation.core.model.workload.host.lan import PROBLEM_LENGTH_MAX, LanProblem, decode_problem, encode_problem


@pytest.mark.parametrize(
    ("stored", "problem"),
    [
        ("it is still getting one", LanProblem(cause="it is still getting one")),
        ("no carrier; plug it in", LanProblem(cause="no carrier", hint="plug it in")),
        ("no carrier; plug it in; or wait", LanProblem(cause="no carrier", hint="plug it in; or wait")),
    ],
)
def test_a_problem_is_stored_as_one_text(stored, problem):
    assert encode_problem(problem) == stored
    assert decode_problem(stored) == problem


def test_a_long_problem_is_cut_to_fit_its_field():
    assert len(encode_problem(LanProblem(cause="x", hint="y" * PROBLEM_LENGTH_MAX))) == PROBLEM_LENGTH_MAX
