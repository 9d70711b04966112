"""The owner is told of kept files only when there are some, and when they may be removed."""

import os

from formation.core.units import MIB
from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.devices.folders.removed_files import Action, act
from formation.vmm.devices.folders.replaced import measure_replaced


def test_kept_files_are_measured_except_during_a_trial(tmp_path):
    hidden = tmp_path / REPLACED
    assert measure_replaced(hidden) is None
    (hidden / "time").mkdir(parents=True)
    (hidden / "time/db").write_bytes(os.urandom(MIB))
    (hidden / "time/link").symlink_to("/usr")
    act(tmp_path, Action.KEEP, vm_id="vm", release=2)
    assert measure_replaced(hidden) is None
    act(tmp_path, Action.DISCARD, vm_id="vm", release=2)
    size_bytes, is_complete = measure_replaced(hidden)
    assert (size_bytes // MIB, is_complete) == (1, True)
