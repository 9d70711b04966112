"""A node's sharing policy: which accounts may run VMs there, and how much each may use. Pure.

The node stores its policy and enforces it. It also publishes a copy, which other nodes use only to choose placements and to
explain them.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from formation.core.errors import ConflictError

# These limits keep a published policy within one operation, at under 48 KiB.
ACCOUNT_COUNT_MAX = 128
EVICTED_COUNT_MAX = 512
UNUSED_DISK_COUNT_MAX = 128
# Far above any real machine, and keeps sums within 64 bits.
AMOUNT_MAX = 1 << 40

GROWTH_REJECTED = "the node lacks capacity: "
"""In `VmStatus.rest`: the node has rejected the growth that the current revision requests. Version 0.1.0 writes it too."""
OTHERS = "others"
"""This key takes the place of an account id, and means each account that the policy does not list."""
OTHERS_TOTAL = "others-total"
"""This key takes the place of an account id, and means all accounts that the policy does not list, together."""

Amount = Annotated[int, msgspec.Meta(ge=0, le=AMOUNT_MAX)]
AccountText = Annotated[str, msgspec.Meta(max_length=64, pattern="^did:key:[0-9A-Za-z]+$")]
ObjectText = Annotated[str, msgspec.Meta(max_length=24, pattern="^(vm|disk)-[0-9a-z]+$")]
Access = Literal["allow", "deny", "default"]


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The most that may be in use on one node. None: no limit."""

    vcpus: Amount | None = None
    memory_mib: Amount | None = None
    disk_gib: Amount | None = None
    """Root disks and volumes at their full size, plus the space that snapshots and retained disks take."""


UNLIMITED = Limits()


class SharingPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a node's operator allows. The default allows everything."""

    accounts: Annotated[dict[AccountText, Limits | None], msgspec.Meta(max_length=ACCOUNT_COUNT_MAX)] = {}
    """The listed accounts and their limits. None: the account is denied."""
    others: Limits | None = UNLIMITED
    """The limits of each unlisted account. None: only listed accounts are allowed."""
    others_total: Limits = UNLIMITED
    """The limits of all unlisted accounts together, because anyone can create more accounts."""
    evicted: Annotated[tuple[ObjectText, ...], msgspec.Meta(max_length=EVICTED_COUNT_MAX)] = ()
    """Ids of the VMs that may not run on the node, sorted."""

    def limits_of(self, account: str) -> Limits | None:
        """Return the limits of an account, `OTHERS` or `OTHERS_TOTAL`; None if it is denied."""
        if account == OTHERS_TOTAL:
            return None if self.others is None else self.others_total
        return self.accounts.get(account, self.others)


OPEN_POLICY = SharingPolicy()


class UnusedDisk(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Disk space that counts against an account although none of its VMs uses it; array of two."""

    account: AccountText
    size_mib: Amount


class Sharing(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node's policy, and the usage that other nodes cannot derive from the VM records."""

    policy: SharingPolicy = OPEN_POLICY
    unused_disks: Annotated[dict[ObjectText, UnusedDisk], msgspec.Meta(max_length=UNUSED_DISK_COUNT_MAX)] = {}
    """The disks of retained sets, and of transferred VMs whose new owner has no quota for them, keyed by id."""


NO_SHARING = Sharing()


def with_access(policy: SharingPolicy, account: str, access: Access, changes: dict[str, int | None]) -> SharingPolicy:
    """Return the policy after allowing, denying or unlisting an account, `OTHERS` or `OTHERS_TOTAL`.

    Args:
      changes: the fields of `Limits` to set when allowing. The account keeps its other limits.

    Raises:
      ConflictError: the policy would list too many accounts.
    """
    replace = msgspec.structs.replace
    if account in (OTHERS, OTHERS_TOTAL):
        each = policy.others or UNLIMITED
        if access == "deny":
            return replace(policy, others=None)
        if access == "default":
            return replace(policy, others=UNLIMITED, others_total=UNLIMITED)
        if account == OTHERS:
            return replace(policy, others=replace(each, **changes))
        return replace(policy, others=each, others_total=replace(policy.others_total, **changes))
    accounts = {other: limits for other, limits in policy.accounts.items() if other != account}
    if access != "default":
        accounts[account] = None if access == "deny" else replace(policy.accounts.get(account) or UNLIMITED, **changes)
    if len(accounts) > ACCOUNT_COUNT_MAX:
        raise ConflictError(
            f"a node's policy can list at most {ACCOUNT_COUNT_MAX} accounts",
            hint="remove one with formation node unlist, and cover the rest with --others",
        )
    return replace(policy, accounts=accounts)


def with_evicted(policy: SharingPolicy, vm_ids: set[str]) -> SharingPolicy:
    """Return the policy with exactly these VMs evicted. Raises `ConflictError` if there are too many."""
    if len(vm_ids) > EVICTED_COUNT_MAX:
        raise ConflictError(
            f"a node can keep at most {EVICTED_COUNT_MAX} VMs evicted",
            hint="deny their accounts with formation node deny, then remove entries with formation node permit",
        )
    return msgspec.structs.replace(policy, evicted=tuple(sorted(vm_ids)))


def is_growth_rejected(rest: str) -> bool:
    """Whether a `VmStatus.rest` reports that the node has rejected the growth that the current revision requests."""
    return GROWTH_REJECTED in rest
