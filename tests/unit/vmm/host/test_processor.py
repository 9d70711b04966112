"""Which processors can take over a running guest."""

import pytest

from formation.vmm.host.processor import Processor

OLDER = Processor(digest="older", vendor="GenuineIntel", model="Skylake", flags=frozenset({"avx2"}))
HOST_MODEL = pytest.mark.xfail(strict=True, raises=AssertionError, reason="a guest sees its host's model, and not a common one")


@pytest.mark.parametrize("model", ["Skylake", pytest.param("Ice Lake", marks=HOST_MODEL)])
def test_a_processor_with_all_flags_of_another_can_replace_it(model):
    newer = Processor(digest="newer", vendor=OLDER.vendor, model=model, flags=OLDER.flags | {"avx512f"})
    assert not OLDER.can_replace(newer)
    assert newer.can_replace(OLDER)
