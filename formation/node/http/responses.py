"""The error response, and the stored records that responses contain."""

from __future__ import annotations

from typing import TypedDict

from formation.core.app import AppRecord
from formation.core.model.copies import BackupSet, CopySummary
from formation.core.model.images.kernel import KernelBuild, KernelChange
from formation.core.model.sharing import SharingPolicy
from formation.core.model.workload.runs import RunLogChunk
from formation.core.model.workload.use import VmUse
from formation.core.spec import AccountRecord, ImageRecord, NodeRecord, VmRecord
from formation.p2p.nat.port_mapping import PortMapping
from formation.pack.manifest import BlobRef, ImageConfig
from formation.vmm.disks.retained import DiskSet

RECORDS: tuple[type, ...] = (
    AccountRecord,
    AppRecord,
    BackupSet,
    BlobRef,
    CopySummary,
    ImageConfig,
    DiskSet,
    ImageRecord,
    KernelBuild,
    KernelChange,
    NodeRecord,
    PortMapping,
    RunLogChunk,
    SharingPolicy,
    VmRecord,
    VmUse,
)
"""`formation.api.records` is generated from these, and from the records within them."""
JSON_SUFFIX = "Json"
"""What that module appends to a record's name."""


class Problem(TypedDict):
    """An error response (RFC 9457)."""

    type: str
    """Always `about:blank`; `code` identifies the error."""
    title: str
    status: int
    detail: str
    code: str
    """Stable, machine-readable error code; see docs/reference/exit-codes.md."""
    hint: str
    """How to fix the problem."""
