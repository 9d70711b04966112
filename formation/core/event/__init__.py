"""All event types, and how each changes the replicated state.

Every operation in the log is an event. This module lists and re-exports them all. Class variables alone determine how an event
is handled:

- `topic`: the gossip topic and block kind that carry it;
- `record`: the kind of record that it affects;
- `op_class`: commutative (C) events take effect when certified, ordered (O) events when final;
- `effect`: how its fields are applied to the state;
- `writer`: who may write it (see the table);
- `role`: the minimum role that an account needs on the object; None if the object id itself names the account.

| writer | who may write | where its fields go |
|---|---|---|
| ACCOUNT | an account with the role, by a signed intent or a delegation | the record; the last write to each field wins |
| SELF | a node, about itself (the object id is its node id) | the record; the last write to each field wins |
| NODE | any node | ADD and REMOVE: a set of node ids; PUT: the record |
| HOLDER | the node that holds the VM's lease | stored per node; readers see the lease holder's |
| ANY | an account or a node, in its own name | claims |
| VOTER | a member of the committee | the committee |

A status written by a node that lost its lease is ignored rather than undone, so the state does not depend on the order of
application. A status event's `phase` is stored as the fields `phase` and `since_ms` (the block's time).

Retired verbs are never reused. An operation with an unknown verb is void, not an error.
"""

from __future__ import annotations

from typing import Any

import msgspec

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError
from formation.core.event.apps import APP_EVENT_TYPES
from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, VmChange, Writer
from formation.core.event.copies import (
    BackupImported,
    BackupSetRemoved,
    CopiesPlanned,
    CopyReported,
    DiskReturned,
    GrowthInherited,
    HoldersChosen,
    KeysSealed,
    PointNamed,
    PointRecorded,
    PointRemoved,
    PointsHeld,
    PointsLost,
    PointsNeeded,
    SnapshotSaved,
)
from formation.core.event.invitation import InvitationIssued, InvitationRedeemed, InvitationRevoked
from formation.core.event.jobs import JOB_EVENT_TYPES
from formation.core.event.nodes import ImageBuilt, ImageDropped, ImageHeld, NodeAdvertised
from formation.core.event.pins import VmPinned
from formation.core.event.sharing import NodeSharingSet
from formation.core.event.sleep import VmSleepSet, VmSlept
from formation.core.event.state import (
    AccountImported,
    AccountKeyRotated,
    AccountRecoverySet,
    AccountRegistered,
    CellRecorded,
    CellRemoved,
    CheckpointWanted,
    ClaimMade,
    ClaimReleased,
    ClaimRenewed,
    ClaimTransferred,
    CommitteeProposed,
    DelegationGiven,
    DelegationRevoked,
    GrantGiven,
    GrantRevoked,
    Ipv4Configured,
    Ipv4RangeProposed,
    NodeAdmitted,
    NodeDismissed,
    OwnershipTransferred,
    RootNamed,
    ValueCounted,
    ValuePut,
    ValueRemoved,
)
from formation.core.event.updates import LocalPortsLeased, VmRedefined, VmTrialEnded, VmTrialRequested
from formation.core.event.vm_status import (
    ImageReady,
    LanReported,
    NetLeased,
    VmBooted,
    VmCreated,
    VmFailed,
    VmFitted,
    VmGone,
    VmMoved,
    VmMoving,
    VmParked,
    VmPaused,
    VmReady,
    VmScheduled,
    VmStopped,
    VmStopping,
    VmUsed,
)
from formation.core.event.vms import (
    NetworkAttached,
    NetworkDetached,
    SnapshotRemoved,
    SnapshotWished,
    VmClaimed,
    VmCopiesSet,
    VmDeleted,
    VmDescribed,
    VmDesired,
    VmFailoverConfirmed,
    VmFailoverSet,
    VmLabelled,
    VmReconfigured,
    VmRecovered,
    VmRecoveredFromPoint,
    VmRenamed,
    VmRequested,
    VmResized,
    VmRestricted,
    VmScaled,
    VmSubmitted,
    VmUpdated,
    VolumeAdded,
    VolumeGrown,
    VolumeRemoved,
)
from formation.core.event.volumes import VOLUME_EVENT_TYPES
from formation.core.event.voters import LevelRaised, NodeLeft, VoterApproved
from formation.core.event.workflows import WORKFLOW_EVENT_TYPES

# Strict type checkers reject a re-exported name that is not listed here.
__all__ = [
    "APP_EVENT_TYPES", "BODY_SIZE_MAX_BYTES", "EVENT_BY_VERB", "EVENT_TYPES", "JOB_EVENT_TYPES", "VOLUME_EVENT_TYPES",
    "WORKFLOW_EVENT_TYPES", "AccountImported", "AccountKeyRotated", "AccountRecoverySet", "AccountRegistered",
    "BackupImported", "BackupSetRemoved", "CellRecorded", "CellRemoved", "CheckpointWanted", "ClaimMade", "ClaimReleased",
    "ClaimRenewed", "ClaimTransferred", "CommitteeProposed", "CopiesPlanned", "CopyReported", "DelegationGiven",
    "DelegationRevoked", "DiskReturned", "Effect", "Event", "GrantGiven", "GrantRevoked", "GrowthInherited", "HoldersChosen",
    "ImageBuilt", "ImageDropped", "ImageHeld", "ImageReady", "InvitationIssued", "InvitationRedeemed", "InvitationRevoked",
    "Ipv4Configured", "Ipv4RangeProposed", "KeysSealed", "LanReported", "LevelRaised", "LocalPortsLeased", "NetLeased",
    "NetworkAttached", "NetworkDetached", "NodeAdmitted", "NodeAdvertised", "NodeDismissed", "NodeLeft", "NodeSharingSet",
    "OpClass", "OwnershipTransferred", "PointNamed", "PointRecorded", "PointRemoved", "PointsHeld", "PointsLost",
    "PointsNeeded", "RecordKind", "RootNamed", "SnapshotRemoved", "SnapshotSaved", "SnapshotWished", "Topic", "ValueCounted",
    "ValuePut", "ValueRemoved", "VmBooted", "VmChange", "VmClaimed", "VmCopiesSet", "VmCreated", "VmDeleted", "VmDescribed",
    "VmDesired", "VmFailed", "VmFailoverConfirmed", "VmFailoverSet", "VmFitted", "VmGone", "VmLabelled", "VmMoved",
    "VmMoving", "VmParked", "VmPaused", "VmPinned", "VmReady", "VmReconfigured", "VmRecovered", "VmRecoveredFromPoint",
    "VmRedefined", "VmRenamed", "VmRequested", "VmResized", "VmRestricted", "VmScaled", "VmScheduled", "VmSleepSet",
    "VmSlept", "VmStopped", "VmStopping", "VmSubmitted", "VmTrialEnded", "VmTrialRequested", "VmUpdated", "VmUsed",
    "VolumeAdded", "VolumeGrown", "VolumeRemoved", "VoterApproved", "Writer", "event_body", "event_fields", "parse_event",
]  # fmt: skip

# Larger data belongs in a blob.
BODY_SIZE_MAX_BYTES = 64 * 1024


EVENT_TYPES: tuple[type[Event], ...] = (
    NodeAdvertised,
    AccountRegistered,
    ImageBuilt,
    ImageHeld,
    ImageDropped,
    VmRequested,
    VmDesired,
    VmDeleted,
    VmRenamed,
    VmResized,
    VmScaled,
    VmUpdated,
    VolumeAdded,
    VolumeGrown,
    VolumeRemoved,
    NetworkAttached,
    NetworkDetached,
    SnapshotWished,
    SnapshotRemoved,
    VmDescribed,
    VmLabelled,
    VmClaimed,
    VmScheduled,
    ImageReady,
    NetLeased,
    VmCreated,
    VmFitted,
    VmBooted,
    VmReady,
    VmPaused,
    VmMoving,
    VmMoved,
    VmStopping,
    VmStopped,
    VmFailed,
    VmParked,
    VmUsed,
    VmGone,
    ValuePut,
    ValueRemoved,
    ValueCounted,
    ClaimMade,
    ClaimRenewed,
    ClaimReleased,
    ClaimTransferred,
    AccountKeyRotated,
    AccountRecoverySet,
    GrantGiven,
    GrantRevoked,
    OwnershipTransferred,
    DelegationGiven,
    DelegationRevoked,
    AccountImported,
    CellRecorded,
    CellRemoved,
    RootNamed,
    CheckpointWanted,
    CommitteeProposed,
    NodeAdmitted,
    NodeDismissed,
    VmSubmitted,
    VmReconfigured,
    VmFailoverSet,
    VmFailoverConfirmed,
    VmRecovered,
    VmRestricted,
    NodeSharingSet,
    Ipv4RangeProposed,
    Ipv4Configured,
    InvitationIssued,
    InvitationRevoked,
    InvitationRedeemed,
    VoterApproved,
    NodeLeft,
    VmPinned,
    LevelRaised,
    *APP_EVENT_TYPES,
    VmCopiesSet,
    VmRecoveredFromPoint,
    BackupImported,
    BackupSetRemoved,
    CopiesPlanned,
    CopyReported,
    HoldersChosen,
    KeysSealed,
    PointNamed,
    PointRecorded,
    PointRemoved,
    PointsHeld,
    PointsLost,
    PointsNeeded,
    SnapshotSaved,
    DiskReturned,
    GrowthInherited,
    VmRedefined,
    VmTrialRequested,
    VmTrialEnded,
    LocalPortsLeased,
    LanReported,
    VmSleepSet,
    VmSlept,
    *JOB_EVENT_TYPES,
    *VOLUME_EVENT_TYPES,
    *WORKFLOW_EVENT_TYPES,
)
for _cls in EVENT_TYPES:
    _cls.record_key = _cls.record.value
EVENT_BY_VERB: dict[str, type[Event]] = {cls.verb: cls for cls in EVENT_TYPES}
assert len(EVENT_BY_VERB) == len(EVENT_TYPES)


def event_body(event: Event) -> bytes:
    """Encode an event's fields as a deterministic CBOR map."""
    return encode(event)


def parse_event(verb: str, body: bytes) -> Event:
    """Decode an operation's body. Raises DecodeError if the verb is unknown or the body is too large or invalid."""
    cls = EVENT_BY_VERB.get(verb)
    if cls is None:
        raise DecodeError(f"unknown verb {verb[:40]!r}")
    if len(body) > BODY_SIZE_MAX_BYTES:
        raise DecodeError(f"{verb}: body of {len(body)} bytes exceeds the limit of {BODY_SIZE_MAX_BYTES}")
    return decode(body, cls, what=verb)


def event_fields(event: Event) -> dict[str, Any]:
    """Return an event's fields as plain values, one for each last-writer-wins register."""
    fields: dict[str, Any] = msgspec.to_builtins(event, builtin_types=(bytes,))
    return fields
