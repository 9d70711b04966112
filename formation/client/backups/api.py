"""The backups of an account's VMs, as `Cloud.backups`. Sets and points are returned as the records of `GET /v1/backups`.

The modules that decrypt are imported when they are used, so that listing stays fast.
"""

from __future__ import annotations

import json
import time
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NotRequired, TypedDict

import msgspec

from formation.api.accounts import GET_ACCOUNT
from formation.api.backups import GET_BACKUPS, IMPORT_POINT, LIST_BACKUPS, TAKE_POINT, ShownBackups, ShownPoint
from formation.api.network import LIST_NETWORKS
from formation.api.node import LIST_NODES
from formation.api.vms import GET_VM, LIST_VMS
from formation.client.backups.jobs import await_line, checked_lines, start_job
from formation.client.backups.targets import Targets
from formation.client.copies.lookup import check_point_name, pick_point, pick_set
from formation.client.copies.resolver import Resolver
from formation.client.intents import Account, network_id_of, sign_and_submit, sign_permit
from formation.client.node import LINE_SIZE_MAX_BYTES, Client, segment
from formation.core.errors import (
    ConflictError,
    DecodeError,
    DeniedError,
    FormationError,
    HostError,
    NotFoundError,
    UnavailableError,
    UsageError,
    error_from_code,
)
from formation.core.ids import check_label
from formation.core.own_names import own_name

if TYPE_CHECKING:
    from formation.backup.attachment import Attachment
    from formation.backup.reader import PointManifest
    from formation.client.backups.files import OnProgress, VerifiedFile
    from formation.client.backups.new_vm import NewVm
    from formation.client.keystore import Signer
    from formation.core.crypto.keys import KeyPair
    from formation.core.event import Event, VmRequested

# The node may have to fetch a damaged object again.
STALL_S_MAX = 600.0
# An export whose fetch has failed resumes with a new permit if the last one may have expired: this is half of its lifetime.
RENEW_AFTER_S = 300.0
RENEWAL_COUNT_MAX = 100


class PointOfSet(ShownPoint):
    """A point, with the id of its set."""

    set_id: str


class ExportedPoint(TypedDict):
    """The point that was exported, and the size of the file."""

    set_id: str
    vm: str
    point: ShownPoint
    size_bytes: int
    warning: NotRequired[str]
    """Why the file of a service also has the roots of its app's other services."""


@dataclass(frozen=True, slots=True)
class Backups:
    """The cluster's backups. `vm` is a VM's name, or the id of a set; `point` is a number, a name or a time."""

    _api: Client
    _find_signer: Callable[[], Signer]

    @property
    def targets(self) -> Targets:
        """The places outside the cluster to which this account's apps are backed up."""
        return Targets(self._api, self._find_signer)

    def own_keys(self) -> tuple[bytes, ...]:
        """Return the public keys for which this account's backups are encrypted."""
        signer = self._find_signer()
        recovery_key = bytes.fromhex(self._api.fetch(GET_ACCOUNT, signer.account_id)["recovery_key"])
        return tuple(filter(None, (signer.key.public_key, recovery_key)))

    def list(self) -> tuple[ShownBackups, ...]:
        """List the backup sets of all accounts, including those of deleted VMs and of imported files."""
        return tuple(self._api.fetch(LIST_BACKUPS))

    def get(self, vm: str) -> ShownBackups:
        """Find a set. A name means this account's existing VM, or else its only other set of that name.

        Raises:
          NotFoundError, ConflictError: no set matches, or several do.
        """
        try:
            account = self._find_signer().account_id
        except (NotFoundError, UsageError):
            account = ""
        return pick_set(vm, sets=self.list(), vms=self._api.fetch(LIST_VMS), account=account)

    def get_own(self, vm: str) -> ShownBackups:
        """Like `get`, but raise DeniedError for another account's set."""
        backups = self.get(vm)
        if backups["owner"] != self._find_signer().account_id:
            raise DeniedError(
                f"the backups of {own_name(backups['name'])} belong to another account", hint="use the owner's account"
            )
        return backups

    def point(self, vm: str, point: str | int | None = None) -> tuple[ShownBackups, ShownPoint]:
        """Find a point of this account, by default the newest, and its set, which may be that of a VM that `vm` replaced."""
        resolver = Resolver(self._api, self._find_signer().account_id)
        return resolver.point(resolver.history(vm), point)

    def take_point(
        self, vm_id: str, *, on_progress: OnProgress | None = None, warn: Callable[[str], object] = lambda _: None
    ) -> int:
        """Take a point of the VM with this id, to which the retention rule applies, and return its number."""
        lines = start_job(self._api, TAKE_POINT, vm_id, permit=self._permit("backup.create", vm_id))
        taken = await_line(lines, "result", on_progress)["result"]
        for warning in taken.get("warnings", ()):
            warn(warning)
        return taken["number"]

    def create(
        self,
        vm_id: str,
        *,
        name: str | None = None,
        on_progress: OnProgress | None = None,
        warn: Callable[[str], object] = lambda _: None,
    ) -> PointOfSet:
        """Take a point of the VM with this id, and keep it until it is removed. The name defaults to the time in UTC.

        If nothing has changed since the newest point, that point gets the name. If it has one, a point that shares all of
        its data is added. `warn` gets each guarantee that the point does not give, as when the guest could not flush.

        Raises:
          ConflictError: the name is taken, or the VM has no disks.
          UnavailableError: the VM's node is unreachable.
        """
        from formation.core.event.copies import PointNamed

        if name is not None:
            check_point_name(name)
        with suppress(NotFoundError):
            backups = self._api.fetch(GET_BACKUPS, vm_id)
            if any(point["name"] == name for point in backups["points"]):
                raise ConflictError(
                    f"{own_name(backups['name'])} already has a point named {name}",
                    hint=f"choose another name, or run formation backup remove {backups['name']} {name}",
                )
        backups, point = self.point(vm_id, self.take_point(vm_id, on_progress=on_progress, warn=warn))
        if name is None:
            name = time.strftime("at-%Y%m%d-%H%M%S", time.gmtime())
            if any(each["name"] == name for each in backups["points"]):
                name += f"-{point['number']}"
        self._change(PointNamed(number=point["number"], name=name), vm_id)
        return {"set_id": vm_id, **self.point(vm_id, name)[1]}

    def remove(self, vm: str, point: str | int | None = None) -> bool:
        """Remove one point, by number or name, or all points of a set.

        Returns:
          False if the point only lost its name, because the VM would start from it after a failure, and not from an older one.

        Raises:
          ConflictError: a VM would start from the point.
        """
        from formation.core.event.copies import BackupSetRemoved, PointNamed, PointRemoved

        resolver = Resolver(self._api, self._find_signer().account_id)
        backups, found = (
            (self.get_own(vm), None) if point is None else resolver.point(resolver.history(vm), point, is_exact=True)
        )
        set_id = backups["set_id"]
        is_head = (
            found is not None and backups["state"] == "active" and tuple(backups["head"] or ()) == (set_id, found["number"])
        )
        is_only = len(backups["points"]) == 1
        if found is None or (is_head and is_only and not backups["policy"]["count"]):
            self._change(BackupSetRemoved(), set_id)
        elif is_head and found["name"]:
            self._change(PointNamed(number=found["number"], name=""), set_id)
            return False
        else:
            self._change(PointRemoved(number=found["number"]), set_id)
        return True

    def contents(
        self, backups: ShownBackups, point: ShownPoint, *, key: KeyPair | None = None, is_whole: bool = False
    ) -> tuple[PointManifest, Attachment]:
        """Decrypt a point's list of disks, and its stored configuration and secrets. `is_whole` is as in `read_point`."""
        from formation.client.copies.contents import point_contents

        account = Account(self._api, self._find_signer)
        return point_contents(account, backups, point, key or self._find_signer().key, is_whole=is_whole)

    def plan(
        self,
        backups: ShownBackups,
        point: ShownPoint,
        *,
        name: str,
        only_on: Sequence[str] | None = None,
        to: str = "",
        key: KeyPair | None = None,
        service: str = "",
    ) -> NewVm:
        """Plan a new VM from a point, without changing anything.

        Args:
          only_on: node ids, which replace the restriction.
          service: the VM name of one of the services in an app VM's point. By default, the one whose backups these are.
        """
        from formation.client.backups.lone_service import find_service, plan_lone_service
        from formation.client.backups.new_vm import Surroundings, plan_new_vm

        _, attachment = self.contents(backups, point, key=key, is_whole=True)
        around = Surroundings(
            nodes=self._api.fetch(LIST_NODES),
            vms=self._api.fetch(LIST_VMS),
            networks={each["name"] for each in self._api.fetch(LIST_NETWORKS, query={"account": backups["owner"]})},
        )
        plan = partial(plan_new_vm, backups=backups, name=name, only_on=only_on, around=around, to=to)
        if (container := find_service(attachment, backups, point, service)) is not None:
            return plan_lone_service(container, attachment, partial(plan, point={**point, "image": container.spec.image}))
        return plan(attachment.spec, attachment.secrets, point=point)

    def create_vm(self, plan: NewVm, backups: ShownBackups, *, to: str = "", key: KeyPair | None = None) -> str:
        """Create a planned VM without starting it, give its node the point's keys, and return the VM's id.

        Args:
          to: the id of its node. By default a holder of the point, if the VM fits there.
        """
        from formation.client.vms.recovery import prepare_recovery
        from formation.core.event import VmDeleted

        source = plan.request.spec.from_point
        assert source is not None
        vm_id = self._submit(self._with_dependencies(plan))
        try:
            vm, key = self._api.fetch(GET_VM, vm_id), key or self._find_signer().key
            event = prepare_recovery(self._api, vm, (backups, pick_point(backups, source.number, now_ms=0)), key, to=to)
        except FormationError as exc:
            # It has never run, so it has no data.
            self._submit(VmDeleted(), vm_id)
            hint = "nothing was created; see formation node list and formation backup list"
            raise error_from_code(exc.code, exc.message.replace("cannot recover", "cannot place", 1), hint) from exc
        self._submit(event, vm_id)
        return vm_id

    def restore_as(self, vm: str, name: str, *, point: str | int | None = None, key: KeyPair | None = None) -> str:
        """Create and start a VM from a point, and return its id. Changes to its configuration are logged as warnings."""
        import logging

        from formation.client.vm_request import desire_of

        backups, found = self.point(vm, point)
        plan = self.plan(backups, found, name=name, key=key)
        for change in plan.changes:
            logging.getLogger("formation.client").warning("%s: %s", name, ascii(change)[1:-1])
        vm_id = self.create_vm(plan, backups, key=key)
        return self._submit(desire_of(self._api.fetch(GET_VM, vm_id), "running"), vm_id)

    @contextmanager
    def keeping(self, backups: ShownBackups, point: ShownPoint) -> Iterator[None]:
        """Keep an unnamed point during the block. Stopping a VM records a newer point, which may displace it."""
        from formation.core.event.copies import PointNamed

        is_renamed = False
        if not point["name"]:
            with suppress(ConflictError):
                self._submit(PointNamed(number=point["number"], name=f"restoring-{point['number']}"), backups["set_id"])
                is_renamed = True
        try:
            yield
        finally:
            if is_renamed:
                with suppress(FormationError):
                    self._submit(PointNamed(number=point["number"], name=""), backups["set_id"])

    def export(
        self,
        vm: str,
        target: Path | Callable[[bytes], object],
        *,
        point: str | int | None = None,
        has_image: bool = True,
        key: KeyPair | None = None,
        on_progress: OnProgress | None = None,
    ) -> ExportedPoint:
        """Export a point to a file, which is replaced only by a complete and verified one, or to a function that writes.

        Raises:
          DeniedError: the key does not open the point.
          UnavailableError: no holder of the point or its image is reachable.
        """
        from formation.client.backups.files import no_progress
        from formation.client.backups.guest_files import scratch_folder
        from formation.core.files.atomic_write import write_stream

        backups, found = self.point(vm, point)
        key, report = key or self._find_signer().key, on_progress or no_progress
        exported: ExportedPoint = {"set_id": backups["set_id"], "vm": backups["name"], "point": found, "size_bytes": 0}
        read = partial(self.read_point, backups, found, has_image=has_image, key=key, on_progress=on_progress)
        with ExitStack() as stack:
            if (file := read()).has_shared_root:
                try:
                    own = file.own_root(stack.enter_context(scratch_folder()), report)
                except (DecodeError, HostError) as exc:
                    # Such a file still restores the service.
                    exported["warning"] = f"the file also has the other services' changes to their images: {exc.message}"
                    file = read()
                else:
                    file = read().with_root(own, key)
            pieces = (chunk for chunk, _ in file.read("exporting", report))
            exported["size_bytes"] = write_stream(pieces, target) if isinstance(target, Path) else _write_all(pieces, target)
        return exported

    def read_point(
        self,
        backups: ShownBackups,
        point: ShownPoint,
        *,
        has_image: bool,
        key: KeyPair | None,
        on_progress: OnProgress | None,
        is_whole: bool = False,
    ) -> VerifiedFile:
        """Begin to download a point in the format of an exported file. Raises as `export` does.

        Args:
          is_whole: a container's point also has the other services of its app VM.
        """
        from formation.client.backups.files import VerifiedFile

        what, key = f"point {point['number']} of {own_name(backups['name'])}", key or self._find_signer().key
        flags = {"no_image": not has_image, "whole": is_whole and "app_vm" in backups}
        chunks = self._begin_export(backups, point, {name: "1" for name, is_set in flags.items() if is_set}, on_progress)
        file, wants_extract = VerifiedFile(chunks, key, what=what), "app_vm" in backups and not is_whole
        if file.header.root == b64decode(point["root"]):
            return file.extracted(key, image=point["image"]) if wants_extract else file
        if not (wants_extract and self._is_extract(file, backups, point)):
            raise UnavailableError(f"the node sent another point than {what}", hint="export it through another node")
        return file

    def _is_extract(self, file: VerifiedFile, backups: ShownBackups, point: ShownPoint) -> bool:
        from formation.client.copies.contents import read_root

        root = read_root(Account(self._api, self._find_signer), backups, point)
        return file.is_extract_of(root, name=file.header.name, image=point["image"])

    def import_file(
        self,
        source: IO[bytes],
        *,
        name: str | None = None,
        key: KeyPair | None = None,
        what: str = "the file",
        on_progress: OnProgress | None = None,
    ) -> ShownBackups:
        """Import an exported file as a new set of this account, which the connected node holds.

        Args:
          key: the key that opens the file, if it is not the account's current one.
          what: names the file in errors.

        Raises:
          UsageError: the file is not a backup, or is damaged or truncated.
          DeniedError: the key does not open it, or the account may not store data on the node.
        """
        from formation.client.backups.files import VerifiedFile, no_progress, read_chunks, sealed_to
        from formation.core.codec import decode
        from formation.core.event.copies import BackupImported, Receipt, import_set_id

        signer = self._find_signer()
        file = VerifiedFile(read_chunks(source, what), key or signer.key, what=what)
        if file.service is not None:
            file = file.extracted(key or signer.key, image=file.service.spec.image)
        header, name = file.header, check_label(file.header.name if name is None else name, what="--name")
        sealed_keys = sealed_to(file.keyring, self.own_keys())
        set_id = import_set_id(signer.account_id, header.root)
        body = (chunk for chunk, _ in file.read("importing", on_progress or no_progress))
        lines = start_job(self._api, IMPORT_POINT, set_id, body=body, permit=self._permit("backup.import", set_id))
        event = BackupImported(
            name=name,
            sealed_keys=sealed_keys,
            root=header.root,
            taken_ms=header.taken_ms,
            size_bytes=file.manifest.size_bytes,
            image=header.image,
            receipt=decode(b64decode(await_line(lines, "receipt", on_progress)["receipt"]), Receipt),
        )
        self._submit(event, set_id)
        return self._api.fetch(GET_BACKUPS, set_id)

    def _with_dependencies(self, plan: NewVm) -> VmRequested:
        """Create the networks and upload the secrets of a planned VM, and return its request."""
        from formation.client.vms.private import upload_named
        from formation.core.event import ValuePut
        from formation.core.model.vm_networks import network_key

        account = self._find_signer().account_id
        for network in plan.new_networks:
            self._submit(ValuePut(value=b""), f"{account}/{network_key(network)}")
        if not plan.secrets:
            return plan.request
        # Encoded again, because they name their account, which an import can change.
        digest = upload_named(self._api, self._find_signer(), plan.secrets, plan.request.spec.only_on)
        return msgspec.structs.replace(plan.request, secrets=digest)

    def _begin_export(
        self, backups: ShownBackups, point: ShownPoint, query: Mapping[str, str], on_progress: OnProgress | None
    ) -> Iterator[bytes]:
        """Wait until the node has fetched a point, and return the file's content. Holders check the permit on each stream."""
        renewal_count, path = 0, f"/v1/backups/{segment(backups['set_id'])}/points/{point['number']:d}/export"
        while True:
            began_s, rest = time.monotonic(), bytearray()
            chunks = self._api.stream(path, query, permit=self._permit("backup.read", backups["set_id"]), timeout_s=STALL_S_MAX)
            try:
                await_line(checked_lines(_leading_lines(chunks, rest)), "result", on_progress)
            except (DeniedError, NotFoundError, UnavailableError):
                renewal_count += 1
                if time.monotonic() - began_s < RENEW_AFTER_S or renewal_count > RENEWAL_COUNT_MAX:
                    raise
            else:
                return chain([bytes(rest)], chunks)

    def _permit(self, verb: str, object_id: str) -> bytes:
        return sign_permit(self._find_signer(), network_id_of(self._api), verb, object_id)

    def _change(self, event: Event, set_id: str) -> None:
        try:
            self._submit(event, set_id)
        except ConflictError as exc:
            raise ConflictError(exc.message, hint=f"formation backup list {set_id} shows why each point is kept") from exc

    def _submit(self, event: Event, object_id: str = "") -> str:
        return sign_and_submit(self._api, self._find_signer(), network_id_of(self._api), event, object_id)


def _write_all(pieces: Iterable[bytes], write: Callable[[bytes], object]) -> int:
    size_bytes = 0
    for piece in pieces:
        write(piece)
        size_bytes += len(piece)
    return size_bytes


def _leading_lines(chunks: Iterator[bytes], rest: bytearray) -> Iterator[dict[str, Any]]:
    """Yield the JSON lines at the start of a response. `rest` has the bytes that were read beyond the last line."""
    for chunk in chunks:
        rest += chunk
        while (end := rest.find(b"\n")) >= 0:
            try:
                line = dict(json.loads(rest[:end]))
            except (ValueError, TypeError):
                return
            del rest[: end + 1]
            yield line
        if len(rest) > LINE_SIZE_MAX_BYTES:
            return
