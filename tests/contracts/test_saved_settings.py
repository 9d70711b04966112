"""Each place where a node keeps a setting is either in its backups, or declared to belong to its machine.

A name is a field of `SavedSettings` or `AppBackup`. A sentence says why a new machine does not get it. The account's values
and claims need no entry, because a backup has all of them but those in `UNSAVED_PREFIXES`.
"""

import re
from pathlib import Path

import formation
from formation.backup.target.record import AppBackup
from formation.core.model.saved_settings import SavedSettings
from formation.core.model.workload.workflow import Purpose
from formation.node.owner.entries import Kind

SOURCE = Path(formation.__file__).parent
WORK = "it records work or data of this machine, and no decision of an owner"

OWNER_SETTINGS = {
    Kind.ACCESS: "allowed",
    Kind.DESTINATION: "destinations",
    Kind.HOME_ADDRESS: "home_address",
    Kind.INGRESS: "ingress",
    Kind.LOGIN: "logins",
    Kind.DASHBOARD: "it is the address of one machine's dashboard",
    Kind.NOTICE: WORK,
}
WORKFLOWS = {Purpose.UPDATE: "updates", Purpose.DRILL: "targets", Purpose.CHANGE: WORK, Purpose.EXPIRY: "no clone is backed up"}
FILES = {
    "net/ingress/domains/store.py": "domains",
    "node/features/access/store.py": "allowed",
    "node/features/backups/targets/service.py": "targets",
    "node/owner/settings.py": "see OWNER_SETTINGS",
    "vmm/devices/folders/offers.py": "folders",
    "cli/actions/ownership.py": "formation init claims the new machine",
    "net/config/external_peers.py": "devices",
    "node/features/dashboard/sessions.py": "a browser is paired with one machine",
    "node/owner/household.py": "each account's next command adds it again",
    "vmm/allocator/local_sharing.py": "its operator decides who may use this machine",
    "node/features/cluster/trial_period.py": "a new machine has no earlier version to return to",
    "packaging/installation.py": "it is about this machine's versions of Formation",
    "packaging/versions/builder.py": "it is about this machine's versions of Formation",
    "vmm/devices/passthrough.py": "it is about this machine's PCI devices",
} | dict.fromkeys(
    [
        "backup/folders/repository.py",
        "net/service.py",
        "node/features/backups/capture/volume_keys.py",
        "node/features/backups/folder_tasks.py",
        "node/features/dashboard/handover.py",
        "node/features/dashboard/task_file.py",
        "node/features/upgrade/runner.py",
        "pack/kernel/store.py",
        "vmm/copies/key_files.py",
        "vmm/copies/runner/bases.py",
        "vmm/copies/stores.py",
        "vmm/disks/catalog.py",
        "vmm/disks/live_restore/service.py",
        "vmm/disks/retained.py",
        "vmm/hypervisor/kvm_probe.py",
        "vmm/hypervisor/process/saved_memory.py",
        "vmm/hypervisor/process/vm_directory.py",
        "vmm/hypervisor/qemu/sleep.py",
        "vmm/hypervisor/qemu/snapshot.py",
        "vmm/ledger.py",
    ],
    WORK,
)


def modules_with(pattern, directory=SOURCE):
    return {str(path.relative_to(SOURCE)) for path in directory.rglob("*.py") if re.search(pattern, path.read_text())}


def test_each_kind_of_setting_is_saved_or_belongs_to_the_machine():
    assert set(OWNER_SETTINGS) == set(Kind)
    assert set(WORKFLOWS) == set(Purpose)
    assert set(FILES) == modules_with(r"\bencode_file\(") - {"core/files/formats.py"}
    names = {each for table in (OWNER_SETTINGS, WORKFLOWS, FILES) for each in table.values() if " " not in each}
    assert names <= {*SavedSettings.__struct_fields__, *AppBackup.__struct_fields__}


def test_a_recovery_reads_each_saved_setting():
    readers = (SOURCE / "apps/recovery", SOURCE / "apps/backups")
    for name in SavedSettings.__struct_fields__:
        assert any(modules_with(rf"\b(saved|settings)\.{name}\b", each) for each in readers), name
