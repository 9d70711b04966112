"""Joins the backup sets of the VMs that have had a volume into one history. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from formation.api.backups import ShownBackups, ShownPoint
from formation.api.vms import ShownVm
from formation.api.volumes import ShownVolume, holder_id
from formation.client.copies.lookup import pick_point, pick_set, stored_id
from formation.core.errors import NotFoundError


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The points that a name means."""

    name: str
    """What lists them, after `formation backup list`."""
    sets: Sequence[ShownBackups]
    """Oldest first, and never empty."""
    vm: ShownVm | None = None
    """The existing VM that a restore in place would change."""

    def points(self) -> list[tuple[ShownBackups, ShownPoint]]:
        """Return all points with their sets, oldest first."""
        points: list[tuple[ShownBackups, ShownPoint]] = []
        for backups in self.sets:
            points += [(backups, point) for point in backups["points"]]
        return points

    def pick(self, wanted: str | int | None, *, now_ms: int, is_exact: bool = False) -> tuple[ShownBackups, ShownPoint]:
        """Return a point as `pick_point` does, from the newest set that has one. Raises NotFoundError."""
        *earlier, newest = self.sets
        try:
            return newest, pick_point(newest, wanted, now_ms=now_ms, is_exact=is_exact)
        except NotFoundError as exc:
            hint = f"formation backup list {self.name}"
            for backups in reversed(earlier):
                with suppress(NotFoundError):
                    point = pick_point(backups, wanted, now_ms=now_ms, is_exact=is_exact)
                    # Below feature level 0.4.0, each VM counted from 1, so the number may be that of a removed point.
                    if "former_volumes" in backups or wanted not in (point["number"], str(point["number"])):
                        return backups, point
                    hint = f"for that point of an earlier VM, give its id in place of the name: {backups['set_id']}"
            raise NotFoundError(exc.message, hint=hint) from None


@dataclass(frozen=True, slots=True, kw_only=True)
class Catalog:
    """A cluster's records, and the account whose names count. An empty account considers all."""

    sets: Sequence[ShownBackups]
    vms: Sequence[ShownVm]
    volumes: Sequence[ShownVolume]
    account: str

    def of_vm(self, wanted: str) -> History:
        """Return the points of a VM and of the deleted VMs that it has replaced. A deleted VM's id means only its own.

        Raises:
          NotFoundError, ConflictError, DeniedError: as `pick_set`.
        """
        for vm in self.vms:
            is_meant = vm["vm_id"] == wanted or (vm["spec"]["name"], vm["owner"]) == (wanted, self.account)
            if is_meant and (sets := _once(_in_order(each for each in self.sets if self._leads_to(each, vm)))):
                return History(name=wanted, sets=sets, vm=vm)
            if is_meant:
                return self._of_set(wanted)
        named = _in_order(each for each in self._own() if each["name"] == wanted)
        if named and all(each["state"] == "deleted" and _disks(each) & self._named_disks(named[-1]) for each in named):
            volume_ids = named[-1].get("former_volumes", {}).keys()
            others = [each for each in self._stored() if _had(each, volume_ids) and each["name"] != wanted]
            earlier = [each for each in others if 0 < each["deleted_ms"] < named[-1]["deleted_ms"]]
            return History(name=wanted, sets=_once(_in_order([*earlier, *named])))
        return self._of_set(wanted)

    def of_name(self, name: str) -> History | None:
        """Return the points of all VMs that have had a name, even if they have nothing else in common."""
        sets = _in_order(each for each in self._own() if each["name"] == name)
        return History(name=name, sets=sets) if sets else None

    def of_volume(self, name: str, *, users: Collection[str] = ()) -> History | None:
        """Return the points that may have a named volume. Only a point's manifest, which is encrypted, is certain.

        Args:
          users: the names of the VMs that are known to have had it.
        """
        volumes = [
            each for each in self.volumes if (each["name"], each["owner"], each["is_named"]) == (name, self.account, True)
        ]
        copies = [each["copy"] for each in volumes]
        newest = {copy["set_id"] for copy in copies if copy}
        volume_ids = {each["volume_id"] for each in volumes}
        found = (each for each in self._stored() if each["set_id"] in newest or each["name"] in users or _had(each, volume_ids))
        sets = sorted(_in_order(found), key=lambda each: each["set_id"] in newest)
        return History(name=sets[-1]["set_id"], sets=sets) if sets else None

    def _of_set(self, wanted: str) -> History:
        backups = pick_set(wanted, sets=self.sets, vms=self.vms, account=self.account)
        heirs = [vm for vm in self.vms if vm["spec"]["name"] == backups["name"] and self._leads_to(backups, vm)]
        return History(name=backups["set_id"], sets=[backups], vm=heirs[0] if heirs else None)

    def _leads_to(self, backups: ShownBackups, vm: ShownVm) -> bool:
        """Whether a set is a VM's own, or that of a VM that it has replaced."""
        if backups["state"] != "deleted" or backups["owner"] != vm["owner"]:
            return backups["set_id"] == vm["vm_id"]
        # The names also find a volume that was removed and created again, and sets from below feature level 0.4.0.
        if backups["name"] == vm["spec"]["name"] and _disks(backups) & named_volumes_of(vm):
            return True
        own = (each for each in self.volumes if vm["vm_id"] in (each["vm_id"], holder_id(each)))
        return "app_vm" not in backups and _had(backups, {each["volume_id"] for each in own})

    def _named_disks(self, backups: ShownBackups) -> set[str]:
        """Return the disks of a deleted VM that may be named volumes."""
        if "former_volumes" in backups:
            return _disks(backups)
        return _disks(backups) & {each["name"] for each in self.volumes if each["is_named"] and each["owner"] == self.account}

    def _own(self) -> list[ShownBackups]:
        return [each for each in self.sets if each["owner"] == self.account]

    def _stored(self) -> list[ShownBackups]:
        return [each for each in self._own() if "app_vm" not in each]


def named_volumes_of(vm: ShownVm) -> set[str]:
    """Return a VM's named volumes, or the volumes that a container mounts."""
    spec = vm["spec"]
    mounts = (spec.get("guest") or {}).get("shared", ())
    return {*spec.get("named_volumes", ()), *(each["volume"] for each in mounts if each["server"] == spec.get("runs_in"))}


def _once(sets: Sequence[ShownBackups]) -> list[ShownBackups]:
    """Leave out the sets of app VMs whose points are also there as a service's."""
    repeated = {stored_id(each) for each in sets if "app_vm" in each}
    return [each for each in sets if each["set_id"] not in repeated]


def _had(backups: ShownBackups, volume_ids: Collection[str]) -> bool:
    return any(each in volume_ids for each in backups.get("former_volumes", ()))


def _disks(backups: ShownBackups) -> set[str]:
    """Return the names of the last volumes of a set's VM."""
    return set(backups.get("volumes_added", ()))


def _in_order(sets: Iterable[ShownBackups]) -> list[ShownBackups]:
    return sorted(sets, key=lambda each: (each["state"] == "active", each["deleted_ms"], each["set_id"]))
