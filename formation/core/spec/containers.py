"""The relation between an app VM and its containers. Each container has a VM record of its own."""

from __future__ import annotations

from collections.abc import Iterable

from formation.core.spec.records import VmRecord


def enclosing_vm_id(record: VmRecord) -> str:
    """Return the id of the VM that has a record's lease, process and disks: its app VM, or else itself."""
    return record.spec.runs_in_id or record.vm_id


def containers_of(vm_id: str, records: Iterable[VmRecord]) -> list[VmRecord]:
    """Return the containers of an app VM."""
    return [record for record in records if record.spec.runs_in_id == vm_id]


def without_containers(records: Iterable[VmRecord]) -> list[VmRecord]:
    """Return the records that are placed, leased, copied and moved by themselves."""
    return [record for record in records if not record.spec.runs_in]
