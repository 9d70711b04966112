"""Stores VM secrets, and distributes them to the nodes that run the VMs.

Rules:
1. The owner uploads the secrets to one node's API before creating the VM, and that node stores them.
2. A node that starts a VM without its secrets requests them from its peers. A peer gives them only to the holder of the VM's
final lease; the connection authenticates the caller.
3. A node keeps the secrets for as long as the VM exists. If the VM can fail over and no other node is known to have them, its
holder copies them to the next node. If all copies are unreachable, the VM waits and reports that.
4. Secrets are stored in files that only the node's user can read, never in the replicated state, logs or arguments.
5. The secrets of a restricted VM are uploaded to its named nodes instead, and a node that has them copies them to the other
named nodes. A node that the owner has since excluded then deletes its copy.

The operator of a node that runs a VM can read its secrets, like its memory. `--only-on` chooses those nodes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, HostError, NotFoundError, UnavailableError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.formats import FORMAT, DamagedFileError, check_format, damaged, read_bytes
from formation.core.ids import Digest, NodeId, check_digest, digest_of
from formation.core.model.restriction import permits
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES, Secrets, parse_secrets
from formation.core.spec import VmRecord
from formation.p2p.kad.wire import secrets_key
from formation.state.change_feed import Level
from formation.vmm.dependencies import StateView, Streams

SECRETS_FOLDER = "secrets"
"""Subdirectory of the VM manager's data directory."""
PROTOCOL = "/formation/secrets/1"
COPY_PROTOCOL = "/formation/secrets-copy/1"
# A VM's id and a digest.
REQUEST_SIZE_MAX_BYTES = 256
# A provider may see the new lease later than its holder does. This allows a few round trips on a slow link.
FIND_DEADLINE_S = 15.0
ROUND_PAUSE_S = 0.3
# Nodes that get the 120-byte request in parallel. In a larger cluster, announced providers are queried as well.
QUERIED_COUNT_MAX = 32
# Expiry of secrets for which no VM was created, for example because the CLI was interrupted.
UNUSED_S_MAX = 3600.0
# Delay before another copy to a named node that did not accept one.
COPY_PAUSE_S = 10.0
# The first line of a stored file, before the CBOR that the digest covers. Files of version 0.1.0 have no such line.
_MARKER = b"formation-secrets "
_FIX = "start a node that has another copy of the secrets, or recreate the VM"

log = structlog.get_logger(__name__)


class SecretStore:
    """The secrets on one node.

    Args:
      folder: a directory that is private to this node.
      view: returns the current state, to check lease holders.
    """

    def __init__(self, *, folder: Path, node_id: NodeId, view: Callable[[], StateView], peers: Streams) -> None:
        self._folder, self._node_id, self._view, self._peers = folder, node_id, view, peers
        self._others: dict[str, NodeId] = {}
        """Digest -> another node that has those secrets."""
        self._owners: dict[str, str] = {}
        """Digest -> the account of those secrets, once read."""
        self._copying: set[str] = set()
        self._shared: dict[str, set[NodeId]] = {}
        """Digest -> the nodes that accepted a copy from this process since the restrictions last changed."""
        self._restrictions: dict[str, set[tuple[str, ...]]] = {}
        """Digest -> the restrictions of the VMs with those secrets, as last seen."""
        self._retry_at_s: dict[tuple[str, NodeId], float] = {}
        """(digest, node) -> the time on trio's clock before which a failed copy is not repeated."""
        self._used: set[str] = set()
        """The digests that VMs referenced at the last cleanup."""

    def serve(self) -> None:
        """Register the protocol handlers and announce the stored secrets. Call it before the P2P service starts."""
        self._peers.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES)
        size_max_bytes = SECRETS_SIZE_MAX_BYTES + REQUEST_SIZE_MAX_BYTES
        self._peers.serve_requests(COPY_PROTOCOL, self._take_copy, request_size_max_bytes=size_max_bytes)
        for path in self._files():
            self._peers.provide(secrets_key(_digest_of(path)))

    async def keep(self, data: bytes) -> Digest:
        """Store secrets from an owner or a peer, and return their digest for the VM's spec.

        Raises:
          DecodeError: the data is invalid.
          HostError: the file cannot be written, or an existing one cannot be read.
        """
        parse_secrets(data)
        digest = digest_of(data)
        await trio.to_thread.run_sync(self._write, digest, data)
        self._peers.provide(secrets_key(digest))
        return digest

    async def find(self, record: VmRecord) -> Secrets | None:
        """Return the secrets of a VM that this node holds, fetching them if needed; None if the VM has none.

        Raises:
          UnavailableError: no reachable node has them.
          UnreadableFileError: the local copy cannot be read, or is damaged and no reachable node has another.
        """
        digest = record.spec.secrets
        if not digest:
            return None
        data, damage = None, None
        try:
            data = await trio.to_thread.run_sync(self._read, check_digest(digest))
        except DamagedFileError as exc:
            damage = exc
        if data is None:
            try:
                data = await self._fetch(record.vm_id, Digest(digest))
            except UnavailableError as exc:
                raise damage or exc from None
            await self.keep(data)
        secrets = parse_secrets(data, digest=digest)
        _check_owner(secrets, record)
        return secrets

    def lacks_copy(self, record: VmRecord, is_up: Callable[[str], bool]) -> bool:
        """Whether a local VM can fail over, but no other reachable node is known to have its secrets."""
        spec, placement = record.spec, record.placement
        is_ours = placement is not None and placement.node_id == self._node_id
        is_needed = (
            bool(spec.secrets and spec.failover_s and is_ours and not spec.only_on) and spec.secrets not in self._copying
        )
        return is_needed and not is_up(self._others.get(spec.secrets, NodeId("")))

    async def settle_restricted(self, is_up: Callable[[str], bool]) -> list[tuple[VmRecord, NodeId]]:
        """Delete the secrets that this node may no longer have, and return the copies that named nodes may lack."""
        stored = set(map(_digest_of, await trio.to_thread.run_sync(self._files)))
        now_s = trio.current_time()
        self._retry_at_s = {key: at_s for key, at_s in self._retry_at_s.items() if at_s > now_s}
        self._shared = {digest: nodes for digest, nodes in self._shared.items() if digest in stored}
        users: dict[Digest, list[VmRecord]] = {}
        for vm in self._view().vms():
            if vm.spec.secrets in stored and vm.spec.secrets not in self._copying:
                users.setdefault(Digest(vm.spec.secrets), []).append(vm)
        copies: list[tuple[VmRecord, NodeId]] = []
        for digest, vms in users.items():
            if any(vm.spec.only_on for vm in vms):
                lacking = await self._settle(digest, vms)
                due = [(vm, to) for to, vm in lacking.items() if is_up(to) and (digest, to) not in self._retry_at_s]
                copies += due[:1]
        return copies

    async def _settle(self, digest: Digest, vms: Sequence[VmRecord]) -> dict[NodeId, VmRecord]:
        """Return the named nodes that may lack these secrets. If there are none, delete a copy that is not allowed here."""
        if digest not in self._owners:
            try:
                data = await trio.to_thread.run_sync(self._read, digest)
                self._owners[digest] = "" if data is None else parse_secrets(data).account
            except FormationError:
                # `find` reports a damaged file.
                return {}
        # Any account can put this digest into a spec, together with nodes of its choice.
        own = [vm for vm in vms if vm.owner == self._owners[digest]]
        if (restrictions := {vm.spec.only_on for vm in own}) != self._restrictions.get(digest):
            # A node that was excluded in between has deleted its copy.
            self._restrictions[digest] = restrictions
            self._shared.pop(digest, None)
            self._others.pop(digest, None)
        has_them = {self._node_id, *self._shared.get(digest, ())}
        named = {NodeId(node_id): vm for vm in own for node_id in vm.spec.only_on if self._view().may_write(node_id)}
        lacking = {node_id: vm for node_id, vm in named.items() if node_id not in has_them}
        if named and not lacking and not any(permits(vm.spec.only_on, self._node_id) for vm in own):
            await self._drop(self._path(digest), age_s=0.0)
        return lacking

    async def copy(self, record: VmRecord, node_id: NodeId) -> None:
        """Copy a VM's secrets to a node that may start it. Failures are only logged."""
        digest = Digest(record.spec.secrets)
        self._copying.add(digest)
        try:
            data = await trio.to_thread.run_sync(self._read, digest)
            current = self._view().vm(record.vm_id)
            if data is None or current is None or not permits(current.spec.only_on, node_id):
                return
            _check_owner(parse_secrets(data), current)
            with trio.fail_after(FIND_DEADLINE_S):
                payload = encode([record.vm_id, data])
                await self._peers.request(node_id, COPY_PROTOCOL, payload, response_size_max_bytes=REQUEST_SIZE_MAX_BYTES)
        except (FormationError, trio.TooSlowError) as exc:
            self._retry_at_s[digest, node_id] = trio.current_time() + COPY_PAUSE_S
            log.info("secrets.not_copied", vm_id=record.vm_id, to=node_id, reason=str(exc))
        else:
            self._others[digest] = node_id
            self._shared.setdefault(digest, set()).add(node_id)
            log.info("secrets.copied", vm_id=record.vm_id, to=node_id)
        finally:
            self._copying.discard(digest)

    async def drop_unused(self) -> None:
        """Remove the secrets that no VM references."""
        used = {vm.spec.secrets for vm in self._view().vms()}
        gone, self._used = self._used - used, used
        for path in await trio.to_thread.run_sync(self._files):
            digest = _digest_of(path)
            if digest not in used:
                await self._drop(path, age_s=0.0 if digest in gone else UNUSED_S_MAX)

    async def _drop(self, path: Path, *, age_s: float) -> None:
        digest = _digest_of(path)
        if await trio.to_thread.run_sync(_remove_old, path, age_s):
            self._peers.stop_providing(secrets_key(digest))
            self._others.pop(digest, None)
            self._owners.pop(digest, None)
            self._restrictions.pop(digest, None)
            log.info("secrets.dropped", digest=digest)

    # ---- other nodes

    async def _serve(self, node_id: NodeId, payload: bytes) -> bytes:
        vm_id, digest = decode(payload, tuple[str, str])
        record = self._view().vm(vm_id, Level.FINAL)
        # Authorize first, so that an unauthorized caller cannot learn whether the secrets are here.
        if record is None or record.spec.secrets != digest or not _is_held_by(record, node_id):
            raise DeniedError(
                f"{node_id} does not hold the lease of {vm_id[:40]} in this node's state", hint="try again in a moment"
            )
        data = await trio.to_thread.run_sync(self._read, check_digest(digest))
        if data is None:
            raise NotFoundError("this node does not have the VM's secrets")
        _check_owner(parse_secrets(data), record)
        self._others[digest] = node_id
        log.info("secrets.given", vm_id=vm_id, to=node_id)
        return data

    async def _take_copy(self, node_id: NodeId, payload: bytes) -> bytes:
        vm_id, data = decode(payload, tuple[str, bytes])
        record = self._view().vm(vm_id, Level.FINAL)
        if record is None or record.spec.secrets != digest_of(data):
            raise DeniedError(f"these are not the secrets of {vm_id[:40]}", hint="try again in a moment")
        if not permits(record.spec.only_on, self._node_id):
            raise DeniedError(f"{vm_id[:40]} is restricted to other nodes in this node's state", hint="try again in a moment")
        # The digest proves the content, so a named node takes its copy from whichever node has one.
        if not record.spec.only_on and not _is_held_by(record, node_id):
            raise DeniedError(
                f"{node_id} does not hold the lease of {vm_id[:40]} in this node's state", hint="try again in a moment"
            )
        await self.keep(data)
        if not record.spec.only_on:
            self._others[record.spec.secrets] = node_id
        return b""

    async def _fetch(self, vm_id: str, digest: Digest) -> bytes:
        request = encode([vm_id, digest])
        queried: set[NodeId] = set()
        with trio.move_on_after(FIND_DEADLINE_S):
            while True:
                named = await self._peers.find_providers(secrets_key(digest), count_max=QUERIED_COUNT_MAX) if queried else ()
                nodes = [*named, *(NodeId(node.node_id) for node in self._view().nodes()[:QUERIED_COUNT_MAX])]
                queried = set(nodes) - {self._node_id}
                if (data := await self._first_response(queried, request, digest)) is not None:
                    return data
                await trio.sleep(ROUND_PAUSE_S)
        raise UnavailableError(
            "no reachable node has the VM's secrets", hint="start the node that received the secrets, or recreate the VM"
        )

    async def _first_response(self, nodes: Iterable[NodeId], request: bytes, digest: Digest) -> bytes | None:
        found: bytes | None = None

        async def query(node_id: NodeId) -> None:
            nonlocal found
            try:
                data = await self._peers.request(node_id, PROTOCOL, request, response_size_max_bytes=SECRETS_SIZE_MAX_BYTES)
                parse_secrets(data, digest=digest)
            except FormationError as exc:
                log.debug("secrets.not_given", by=node_id, error=exc.message)
                return
            found, self._others[digest] = data, node_id
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for node_id in nodes:
                nursery.start_soon(query, node_id)
        return found

    # ---- files; these block

    def _files(self) -> Sequence[Path]:
        return sorted(self._folder.glob("[0-9a-f]*")) if self._folder.is_dir() else ()

    def _read(self, digest: Digest) -> bytes | None:
        path = self._path(digest)
        data = read_bytes(path)
        if data is None:
            return None
        if data.startswith(_MARKER):
            number, _, data = data.removeprefix(_MARKER).partition(b"\n")
            check_format(path, int(number[:9]) if number.isdigit() else None, fix=_FIX)
        if digest_of(data) != digest:
            raise damaged(path, "digest mismatch", fix=_FIX)
        return data

    def _write(self, digest: Digest, data: bytes) -> None:
        # The digest proves that `data` may replace a damaged file. A file in a newer format is not overwritten.
        with suppress(DamagedFileError):
            self._read(digest)
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_durably(self._path(digest), b"%s%d\n%s" % (_MARKER, FORMAT, data), mode=0o600)
        except OSError as exc:
            raise HostError(
                f"cannot store secrets in {self._folder}: {exc.strerror}", hint="check the free space on the node's disk"
            ) from exc

    def _path(self, digest: Digest) -> Path:
        return self._folder / digest.removeprefix("sha256:")


def _digest_of(path: Path) -> Digest:
    return Digest(f"sha256:{path.stem}")


def _remove_old(path: Path, age_s: float) -> bool:
    """Remove a file if it is at least this old, and return whether it was removed."""
    if time.time() - path.stat().st_mtime < age_s:
        return False
    path.unlink(missing_ok=True)
    return True


def _is_held_by(record: VmRecord, node_id: NodeId) -> bool:
    """Whether the node holds an unexpired lease. A previous holder may have been removed from the cluster."""
    return record.placement is not None and record.placement.node_id == node_id and record.placement.expires_ms > 0


def _check_owner(secrets: Secrets, record: VmRecord) -> None:
    if secrets.account != record.owner:
        raise DeniedError(
            f"the secrets of {record.vm_id} belong to another account", hint="create the VM with your own secrets"
        )
