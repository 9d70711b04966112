"""Stores VM secrets, and distributes them to the nodes that run the VMs.

Rules:
1. The owner uploads the secrets to one node's API before anything names them, and that node stores them. The secrets of a
restricted VM are uploaded to its named nodes instead.
2. A node that starts a VM without its secrets requests them from its peers. A peer gives them only to the holder of the VM's
final lease; the connection authenticates the caller.
3. A node keeps secrets for as long as they are in use (`secret_uses`). It copies them to the VM's holder and named nodes. If
they must outlive a node and no other reachable node is known to have them, it copies them to one more member.
4. A node that the owner has since excluded deletes its copy once all named nodes have one.
5. Secrets are stored in files that only the node's user can read, never in the replicated state, logs or arguments.

The operator of a node that runs a VM can read its secrets, like its memory. `--only-on` chooses those nodes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.formats import FORMAT, DamagedFileError, check_format, damaged, read_bytes
from formation.core.files.os_errors import CHECK_SPACE, host_errors
from formation.core.ids import Digest, NodeId, check_digest, digest_of
from formation.core.model.secret import FILE_MARKER, SECRETS_SIZE_MAX_BYTES, Secrets, parse_secrets, split_stored
from formation.core.spec import VmRecord
from formation.core.spec.containers import containers_of
from formation.p2p.kad.wire import secrets_key
from formation.releases import Capability
from formation.state.change_feed import Level
from formation.vmm.dependencies import StateView, Streams
from formation.vmm.secret_uses import Use, digests_of, find_uses, holder_of, is_entitled, rank_spares, restrictions_of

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
# Expiry of secrets that nothing has named, for example because the CLI was interrupted.
UNUSED_S_MAX = 3600.0
# Delay before another copy to a node that did not accept one.
COPY_PAUSE_S = 10.0
# A copy can arrive just before the definition that names it.
USE_WAIT_S, USE_POLL_S = 1.0, 0.1
# Above this a node accepts no more copies, so that other accounts cannot fill its disk. It still fetches what it must run.
COPIES_SIZE_MAX_BYTES = 1024 * 1024 * 1024
_FIX = "start a node that has another copy of the secrets; before you recreate the VM, save it: formation disk export"

log = structlog.get_logger(__name__)


class SecretStore:
    """The secrets on one node.

    Args:
      folder: a directory that is private to this node.
      view: returns the current state, to check lease holders.
    """

    def __init__(self, *, folder: Path, node_id: NodeId, view: Callable[[], StateView], peers: Streams) -> None:
        self._folder, self._node_id, self._view, self._peers = folder, node_id, view, peers
        self._owners: dict[str, str] = {}
        """Digest -> the account of those secrets, once read."""
        self._copying: set[str] = set()
        self._shared: dict[str, tuple[frozenset[tuple[str, ...]], set[str]]] = {}
        """Digest -> its restrictions as last seen, and the other nodes that are known to have had it since."""
        self._retry_at_s: dict[tuple[str, str], float] = {}
        """(digest, node) -> the time on trio's clock before which a failed copy is not repeated."""
        self._used: set[str] = set()
        """The stored digests that were in use when last checked."""
        self._lock = trio.Lock()
        """Keeps a cleanup from removing secrets that are uploaded again meanwhile."""
        self._has_new_use = trio.Event()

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
        account, digest = parse_secrets(data).account, digest_of(data)
        async with self._lock:
            await trio.to_thread.run_sync(self._write, digest, data)
            self._owners[digest] = account
            # An app's unchanged secrets have the same digest again, and then start over as a new upload.
            (self._used.add if self._uses(digest, account) else self._used.discard)(digest)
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
                source, data = await self._fetch(record.vm_id, Digest(digest))
            except UnavailableError as exc:
                raise damage or exc from None
            await self.keep(data)
            self._note_source(digest, source)
        secrets = parse_secrets(data, digest=digest)
        _check_owner(secrets, record)
        return secrets

    async def stored(self, record: VmRecord) -> Secrets | None:
        """Return a VM's secrets if this node has them. Raises DeniedError if they are another account's."""
        data = await trio.to_thread.run_sync(self._read, check_digest(record.spec.secrets))
        if data is None:
            return None
        _check_owner(secrets := parse_secrets(data), record)
        return secrets

    def note_definition(self) -> None:
        """Note that a VM or a release was defined, which may name secrets that so far only this node has."""
        if self._owners.keys() - self._used:
            self._has_new_use.set()

    async def wait_for_new_use(self) -> None:
        """Wait until a sweep is urgent: the command that has uploaded secrets is about to report success."""
        await self._has_new_use.wait()
        self._has_new_use = trio.Event()

    async def of_account(self, owner: str, digest: str) -> bytes:
        """Return an account's encoded secrets, or raise `NotFoundError`."""
        data = await trio.to_thread.run_sync(self._read, check_digest(digest))
        if data is None or parse_secrets(data).account != owner:
            raise NotFoundError("this node does not have the secrets")
        return data

    async def sweep(self, is_up: Callable[[str], bool]) -> list[tuple[Digest, NodeId]]:
        """Delete the secrets that are unused or not allowed here, and return the copies to make now."""
        now_s = trio.current_time()
        self._retry_at_s = {key: at_s for key, at_s in self._retry_at_s.items() if at_s > now_s}
        copies: list[tuple[Digest, NodeId]] = []
        async with self._lock:
            stored = set(map(_digest_of, await trio.to_thread.run_sync(self._files)))
            all_uses = self._find_uses(stored) if stored else {}
            for digest in sorted(stored - self._copying):
                owner = await self._owner_of(digest)
                # `find` reports a damaged file, whose owner is unknown.
                uses = [use for use in all_uses.get(digest, ()) if owner in (None, use.owner)]
                if not uses:
                    await self._drop(digest, age_s=0.0 if digest in self._used else UNUSED_S_MAX)
                    continue
                self._used.add(digest)
                if owner is not None and (to := await self._settle(digest, uses, is_up)):
                    copies.append((digest, NodeId(to)))
        return copies

    async def _settle(self, digest: Digest, uses: Sequence[Use], is_up: Callable[[str], bool]) -> str:
        """Return the next node that should get a copy, or "". Deletes a copy that is neither allowed nor needed here."""
        view, others, restrictions = self._view(), self._others(digest, uses), restrictions_of(uses)
        named = {node_id for only_on in restrictions for node_id in only_on if view.may_write(node_id)}
        if named and named <= others and not is_entitled(uses, self._node_id):
            await self._drop(digest, age_s=0.0)
            return ""
        holders = {use.holder for use in uses if use.holder and is_entitled(uses, use.holder)}
        wanted = sorted(named | holders | self._standby_nodes(uses))
        if () in restrictions and any(use.needs_spare for use in uses) and not any(map(is_up, others)):
            members = (node for node in view.nodes() if view.may_write(node.node_id))
            trusted = {holder_of(vm) for vm in view.vms() if vm.owner == uses[0].owner}
            wanted += [node.node_id for node in rank_spares(digest, members, trusted=trusted)]
        for node_id in wanted:
            is_due = node_id != self._node_id and node_id not in others and (digest, node_id) not in self._retry_at_s
            if is_due and is_up(node_id) and (self._node_id in holders or not self._is_old(node_id)):
                return node_id
        return ""

    def _standby_nodes(self, uses: Sequence[Use]) -> set[str]:
        """Return the nodes to which containers would fail over. Their app VM's points do not have their secrets."""
        view = self._view()
        app_vms = filter(None, (view.vm(use.app_vm_id) for use in uses if use.app_vm_id))
        sets = filter(None, (view.backup_set(vm.vm_id) for vm in app_vms if vm.spec.failover_s))
        return {
            node_id for each in sets for point in each.points[-1:] for node_id in point.holders if is_entitled(uses, node_id)
        }

    async def copy(self, digest: Digest, node_id: NodeId) -> None:
        """Copy secrets to a node, if it is entitled to them. Failures are only logged."""
        self._copying.add(digest)
        try:
            data = await trio.to_thread.run_sync(self._read, digest)
            uses = self._uses(digest, await self._owner_of(digest))
            if data is None or not is_entitled(uses, node_id):
                return
            others = self._others(digest, uses)
            # A node of version 0.1.0 checks that the sender holds this VM.
            vm_id = next((use.vm_id for use in uses if use.holder == self._node_id), "")
            with trio.fail_after(FIND_DEADLINE_S):
                payload = encode([vm_id, data])
                await self._peers.request(node_id, COPY_PROTOCOL, payload, response_size_max_bytes=REQUEST_SIZE_MAX_BYTES)
        except (FormationError, trio.TooSlowError) as exc:
            self._retry_at_s[digest, node_id] = trio.current_time() + COPY_PAUSE_S
            log.info("secrets.not_copied", digest=digest, to=node_id, reason=str(exc))
        else:
            others.add(node_id)
            log.info("secrets.copied", digest=digest, to=node_id)
        finally:
            self._copying.discard(digest)

    async def hand_over(self, record: VmRecord, node_id: NodeId) -> None:
        """Copy a VM's secrets to the target of its migration, which would otherwise depend on this node at the next boot."""
        records = (record, *containers_of(record.vm_id, self._view().vms()))
        for digest in (digest for each in records for digest in digests_of(each.spec)):
            await self.copy(Digest(digest), node_id)

    def _find_uses(self, digests: Collection[str]) -> dict[str, list[Use]]:
        view = self._view()
        return find_uses(digests, view.vms(), view.apps(), view.workflows())

    def _uses(self, digest: str, owner: str | None) -> list[Use]:
        return [use for use in self._find_uses({digest}).get(digest, ()) if use.owner == owner]

    def _others(self, digest: str, uses: Sequence[Use]) -> set[str]:
        """Return the mutable set of the other nodes that have these secrets."""
        restrictions = restrictions_of(uses)
        if digest not in self._shared or self._shared[digest][0] != restrictions:
            # A node that was excluded in between has deleted its copy.
            self._shared[digest] = restrictions, set()
        return self._shared[digest][1]

    def _note_source(self, digest: str, node_id: NodeId) -> None:
        """Note that a node has just sent or received these secrets. An excluded one is about to delete them."""
        uses = self._uses(digest, self._owners.get(digest))
        if () in restrictions_of(uses):
            self._others(digest, uses).add(node_id)

    def _is_old(self, node_id: str) -> bool:
        node = self._view().node(node_id)
        return node is not None and not Capability.SECRET_COPIES.is_in(node.version)

    async def _owner_of(self, digest: Digest) -> str | None:
        if digest not in self._owners:
            with suppress(FormationError):
                if (data := await trio.to_thread.run_sync(self._read, digest)) is not None:
                    self._owners[digest] = parse_secrets(data).account
        return self._owners.get(digest)

    async def _drop(self, digest: Digest, *, age_s: float) -> None:
        if await trio.to_thread.run_sync(_remove_old, self._path(digest), age_s):
            self._peers.stop_providing(secrets_key(digest))
            self._owners.pop(digest, None)
            self._shared.pop(digest, None)
            self._used.discard(digest)
            log.info("secrets.dropped", digest=digest)

    # ---- other nodes

    async def _serve(self, node_id: NodeId, payload: bytes) -> bytes:
        vm_id, digest = decode(payload, tuple[str, str])
        record = self._view().vm(vm_id, Level.FINAL)
        # Authorize first, so that an unauthorized caller cannot learn whether the secrets are here.
        if record is None or digest not in digests_of(record.spec) or holder_of(record) != node_id:
            raise DeniedError(
                f"{node_id} does not hold the lease of {vm_id[:40]} in this node's state", hint="try again in a moment"
            )
        data = await trio.to_thread.run_sync(self._read, check_digest(digest))
        if data is None:
            raise NotFoundError("this node does not have the VM's secrets")
        _check_owner(parse_secrets(data), record)
        self._owners[digest] = record.owner
        self._note_source(digest, node_id)
        log.info("secrets.given", vm_id=vm_id, to=node_id)
        return data

    async def _take_copy(self, node_id: NodeId, payload: bytes) -> bytes:
        _, data = decode(payload, tuple[str, bytes])
        # The digest proves the content, so a node takes its copy from whichever node has one.
        digest = digest_of(data)
        if self._view().may_write(node_id):
            with trio.move_on_after(USE_WAIT_S):
                while not self._find_uses({digest}):  # noqa: ASYNC110 - a use may come with a snapshot, which is no event
                    await trio.sleep(USE_POLL_S)
        if not self._find_uses({digest}) or not is_entitled(self._uses(digest, parse_secrets(data).account), self._node_id):
            raise DeniedError("in this node's state, these secrets are unused or for other nodes", hint="try again in a moment")
        if digest not in self._used and await trio.to_thread.run_sync(self._size_bytes) + len(data) > COPIES_SIZE_MAX_BYTES:
            raise UnavailableError("this node has no space for more copies of secrets", hint="remove unused VMs and apps")
        await self.keep(data)
        self._note_source(digest, node_id)
        return b""

    async def _fetch(self, vm_id: str, digest: Digest) -> tuple[NodeId, bytes]:
        request = encode([vm_id, digest])
        queried: set[NodeId] = set()
        with trio.move_on_after(FIND_DEADLINE_S):
            while True:
                named = await self._peers.find_providers(secrets_key(digest), count_max=QUERIED_COUNT_MAX) if queried else ()
                nodes = [*named, *(NodeId(node.node_id) for node in self._view().nodes()[:QUERIED_COUNT_MAX])]
                queried = set(nodes) - {self._node_id}
                if (found := await self._first_response(queried, request, digest)) is not None:
                    return found
                await trio.sleep(ROUND_PAUSE_S)
        raise UnavailableError(
            "no reachable node has the VM's secrets",
            hint="start the node that received the secrets; before you recreate the VM, save it: formation disk export",
        )

    async def _first_response(self, nodes: Iterable[NodeId], request: bytes, digest: Digest) -> tuple[NodeId, bytes] | None:
        found: tuple[NodeId, bytes] | None = None

        async def query(node_id: NodeId) -> None:
            nonlocal found
            try:
                data = await self._peers.request(node_id, PROTOCOL, request, response_size_max_bytes=SECRETS_SIZE_MAX_BYTES)
                parse_secrets(data, digest=digest)
            except FormationError as exc:
                log.debug("secrets.not_given", by=node_id, error=exc.message)
                return
            found = node_id, data
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for node_id in nodes:
                nursery.start_soon(query, node_id)
        return found

    # ---- files; these block

    def _files(self) -> Sequence[Path]:
        return sorted(self._folder.glob("[0-9a-f]*")) if self._folder.is_dir() else ()

    def _size_bytes(self) -> int:
        size_bytes = 0
        for path in self._files():
            with suppress(FileNotFoundError):
                size_bytes += path.stat().st_size
        return size_bytes

    def _read(self, digest: Digest) -> bytes | None:
        path = self._path(digest)
        data = read_bytes(path)
        if data is None:
            return None
        number, data = split_stored(data)
        if number is not None:
            check_format(path, int(number[:9]) if number.isdigit() else None, fix=_FIX)
        if digest_of(data) != digest:
            raise damaged(path, "digest mismatch", fix=_FIX)
        return data

    def _write(self, digest: Digest, data: bytes) -> None:
        # The digest proves that `data` may replace a damaged file. A file in a newer format is not overwritten.
        with suppress(DamagedFileError):
            self._read(digest)
        with host_errors(f"cannot store secrets in {self._folder}", hint=CHECK_SPACE):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_durably(self._path(digest), b"%s%d\n%s" % (FILE_MARKER, FORMAT, data), mode=0o600)

    def _path(self, digest: Digest) -> Path:
        return self._folder / digest.removeprefix("sha256:")


def _digest_of(path: Path) -> Digest:
    return Digest(f"sha256:{path.stem}")


def _remove_old(path: Path, age_s: float) -> bool:
    """Remove a file if it is at least this old, and return whether it was removed."""
    is_removed = False
    # An interrupted write leaves a file with a suffix.
    for each in path.parent.glob(f"{path.name}*"):
        if not age_s or time.time() - each.stat().st_mtime >= age_s:
            each.unlink(missing_ok=True)
            is_removed = True
    return is_removed


def _check_owner(secrets: Secrets, record: VmRecord) -> None:
    if secrets.account != record.owner:
        raise DeniedError(
            f"the secrets of {record.vm_id} belong to another account", hint="create the VM with your own secrets"
        )
