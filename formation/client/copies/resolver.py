"""Turns the name and the point that a user gives to any restore or recovery into the data to start from."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from formation.api.apps import LIST_APPS, ShownApp
from formation.api.backups import GET_BACKUPS, LIST_BACKUPS, ShownBackups, ShownPoint
from formation.api.vms import LIST_VMS, ShownVm
from formation.api.volumes import LIST_VOLUMES, ShownVolume
from formation.client.copies import set_of
from formation.client.copies.history import Catalog, History
from formation.client.copies.lookup import is_reachable, parse_time_ms, time_text
from formation.client.intents import now_ms
from formation.client.node import Client
from formation.core.errors import ConflictError, DeniedError, NotFoundError
from formation.core.own_names import own_name

Source = tuple[ShownBackups, ShownPoint]


@dataclass(frozen=True, slots=True)
class Resolver:
    """Resolves an account's names. A point is a number, a name or a time, and by default the newest."""

    api: Client
    account: str

    def catalog(self) -> Catalog:
        """Read the present records."""
        sets = self.api.fetch(LIST_BACKUPS)
        volumes = self.api.fetch(LIST_VOLUMES) if sets else ()
        return Catalog(sets=sets, vms=self.api.fetch(LIST_VMS), volumes=volumes, account=self.account)

    def history(self, name: str) -> History:
        """Return the history of a VM or set. Raises as `Catalog.of_vm`."""
        with self.suggesting_apps(name):
            return self.catalog().of_vm(name)

    def point(self, history: History, wanted: str | int | None, *, is_exact: bool = False) -> Source:
        """Return a point of one of the account's own histories. Raises DeniedError or NotFoundError."""
        if (newest := history.sets[-1])["owner"] != self.account:
            raise DeniedError(
                f"the backups of {own_name(newest['name'])} belong to another account", hint="use the owner's account"
            )
        try:
            return history.pick(wanted, now_ms=now_ms(), is_exact=is_exact)
        except NotFoundError as exc:
            if history.vm is not None and _has_snapshot(history.vm, str(wanted)):
                hint = f"that is a snapshot; to restore it: formation vm restore {history.name} {wanted}"
                raise NotFoundError(exc.message, hint=hint) from None
            raise

    def names_point(self, vm: ShownVm, name: str) -> bool:
        """Whether a name is that of a point in a VM's history, and not of one of its snapshots."""
        if name and not _has_snapshot(vm, name):
            with suppress(NotFoundError):
                return any(point["name"] == name for _, point in self.catalog().of_vm(vm["vm_id"]).points())
        return False

    def point_to_read(self, name: str, wanted: str | None) -> Source:
        """Like `point`. Reading changes nothing, so a time also reaches any earlier VM that merely had the name."""
        try:
            return self.point(self.history(name), wanted)
        except (NotFoundError, ConflictError):
            namesakes = self.catalog().of_name(name)
            if namesakes is None or (wanted is not None and parse_time_ms(wanted, now_ms()) is None):
                raise
        return self.point(namesakes, wanted)

    def point_of_volume(self, volume: ShownVolume, wanted: str | None = None) -> Source:
        """Return a point of any VM that has had a named volume, by default the volume's copy. Raises NotFoundError."""
        name, copy = volume["name"], volume["copy"]
        if volume["owner"] != self.account:
            raise DeniedError(f"volume {name} belongs to another account", hint="use the owner's account")
        point = wanted or (copy["number"] if copy else None)
        if point is not None and (history := self.catalog().of_volume(name)):
            return self.point(history, point)
        hint = f"wait for its node, or give up its data: formation volume recover {name} --empty"
        if volume["is_node_up"]:
            hint = f"back up its VM: formation backup create {volume['vm'] or 'VM'}"
        raise NotFoundError(f"volume {name} has no copy", hint=self._or_app_restore(name, hint))

    def start_point(self, vm: ShownVm, wanted: str = "") -> Source | None:
        """Return the point from which to recover a VM, by default the newest that a reachable node holds.

        Returns:
          None if no point was named and the VM has none.

        Raises:
          NotFoundError: the VM has no such point.
          ConflictError: no reachable node holds the point.
        """
        name, disks_id = vm["spec"]["name"], vm["spec"].get("runs_in_id", vm["vm_id"])
        found = [self.point(self.history(vm["vm_id"]), wanted)] if wanted else self._start_points(disks_id)
        if found is None:
            return None
        names: set[str] = set()
        for backups, point in found:
            if is_reachable(point):
                return backups, point
            names.update(point["holder_names"])
        holders = sorted(names)
        hint = "start the VM without its data: --empty; first look for earlier disks to use with --disk: formation disk list"
        raise ConflictError(
            f"cannot recover {own_name(name)}: no reachable node has a copy of its disks; nothing was changed",
            hint=self._or_app_restore(name, f"start {' or '.join(holders)}, or {hint}" if holders else hint),
        )

    def app_command(self, name: str, point: ShownPoint | None = None) -> str:
        """Return the command that restores, or lists the backups of, the app that has a VM or volume; empty: none has it."""
        if not (app := self.app_with(name)):
            return ""
        return f"formation app restore {app} " + (f"--at {time_text(point['taken_ms'])}" if point else "--list")

    def app_with(self, name: str) -> str:
        """Return the name of the app that has a VM or volume; empty: none has it."""
        for app in self._apps():
            if name in app["volumes"] or name in _vm_names(app):
                return app["name"]
        return ""

    @contextmanager
    def suggesting_apps(self, name: str) -> Iterator[None]:
        """If the block does not find a name that is an app's or belongs to one, name `app restore` in the error."""
        try:
            yield
        except NotFoundError as exc:
            if any(app["name"] == name for app in self._apps()):
                hint = f"{name} is an app; list its backups with: formation app restore {name} --list"
                raise NotFoundError(exc.message, hint=hint) from None
            raise NotFoundError(exc.message, hint=self._or_app_restore(name, exc.hint)) from None

    def _start_points(self, vm_id: str) -> list[Source] | None:
        """Return the VM's head and its substitutes, best first; None if it has no points."""
        from formation.core.model.restore_choice import start_points

        try:
            backups = self.api.fetch(GET_BACKUPS, vm_id)
        except NotFoundError:
            return None
        if (head := set_of(backups).head) is None:
            # The disks of the last recovery have not been copied yet. Only `--empty` declines the points before it.
            return [(backups, point) for point in reversed(backups["points"])] or None
        backups = backups if head.set_id == vm_id else self.api.fetch(GET_BACKUPS, head.set_id)
        points = {point["number"]: point for point in backups["points"]}
        return [(backups, points[each.number]) for each in start_points(head, set_of(backups), vm_id=vm_id)]

    def _or_app_restore(self, name: str, hint: str) -> str:
        command = self.app_command(name)
        return f"look for a backup of its app with {command}; otherwise {hint}" if command else hint

    def _apps(self) -> Sequence[ShownApp]:
        # Version 0.1.0 has no such route.
        with suppress(NotFoundError):
            return self.api.fetch(LIST_APPS, query={"owner": self.account}) if self.account else ()
        return ()


def _has_snapshot(vm: ShownVm, name: str) -> bool:
    """Whether a VM has a snapshot of this name."""
    return any(snapshot["name"] == name for snapshot in vm["spec"].get("snapshots", ()))


def _vm_names(app: ShownApp) -> Iterator[str]:
    """Yield the name of each VM in an app's releases."""
    for release in app["releases"]:
        for service in release["services"]:
            yield service["spec"]["name"]
