"""A fake node for CLI and client tests: the HTTP API on a Unix socket, with scripted events for each intent.

It has no cluster and no VMs, but it validates intents as a real node does.
"""

from __future__ import annotations

import base64
import hashlib
import json
import socketserver
import tarfile
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import msgspec

from formation.core.codec import verify_ed25519
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError
from formation.core.event import (
    AccountKeyRotated,
    AccountRecoverySet,
    ClaimMade,
    ClaimReleased,
    DelegationGiven,
    DelegationRevoked,
    Event,
    GrantGiven,
    GrantRevoked,
    OwnershipTransferred,
    ValueCounted,
    ValuePut,
    ValueRemoved,
    VmChange,
    VmDeleted,
    VmDesired,
    VmRequested,
    VmScaled,
    event_fields,
    parse_event,
)
from formation.core.grants import Role
from formation.core.ids import (
    NetworkId,
    account_id_of,
    digest_of,
    pick_by_name_or_prefix,
    public_key_of_account,
    trace_id_of,
    vm_id_of,
)
from formation.core.intent import SignedIntent, check_intent, parse_intent
from formation.core.model.build_context import FILE_HEAD_SIZE_BYTES, ContextItem, check_items
from formation.core.model.secret import parse_secrets
from formation.core.model.vm_networks import Device
from formation.core.spec import VmSpec
from formation.net.config.acl import Networks
from formation.node.features.mesh.networks import Member, show_networks
from formation.node.http.event_query import parse_event_query
from formation.node.http.problem import error_json, problem_json
from formation.state.machine.specs.vm_changes import changed_spec
from tests.unit.cli.fake_guest import run_program

NETWORK_ID = NetworkId(b"\x07" * 32)
NODE_1 = "12D3KooWAaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa1"
NODE_2 = "12D3KooWBbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb2"
NAMES = {NODE_1: "n1", NODE_2: "n2"}
DIGEST = "sha256:" + "ab" * 32
_STREAM_WAIT_S = 0.05
# The least that `image import` takes for an image.
IMAGE_ARCHIVE = tarfile.TarInfo("index.json").tobuf()


class FakeNode:
    """The fake's state and its handling of intents. Tests set its fields directly."""

    def __init__(self, socket_path: Path) -> None:
        self.socket_path = socket_path
        self.vms: dict[str, dict[str, Any]] = {}
        self.images: list[dict[str, Any]] = [image_record()]
        self.events: list[dict[str, Any]] = []
        self.changed = threading.Condition()
        self.intents: list[bytes] = []
        self.refuse: FormationError | None = None
        self.migrated_reason = "live-migrated from n2 in 3.0s; paused for 90ms"
        self.outcome = "ready"
        """The result of a VM request: ready, failed, silent (no events) or unknown."""
        self.builds: list[tuple[dict[str, str], dict[str, bytes]]] = []
        """The query and the context files by path of each build. A link is given as its target."""
        self.context: list[ContextItem] = []
        self.contents: dict[str, bytes] = {}
        """Uploaded context files by SHA-256."""
        self.uploads: list[bytes] = []
        self.build_error: FormationError | None = None
        self.permits: list[str] = []
        self.typed = b""
        self.log = b"hello from the guest\n"
        self.break_streams = 0
        self.accounts = FakeAccounts()
        self.partitioned_s: float | None = None
        self.answers: dict[str, Any] = {}
        """Responses by path below /v1/. The key of a POST is "POST <path>"."""
        self.files: dict[str, list[bytes]] = {}
        """File responses by path, one per request. A file that begins with `cut` is truncated."""
        self.posts: list[tuple[str, Any]] = []
        """The path and JSON body of each POST."""
        self.has_quorum = True
        self.closing = False
        self._server: _Server | None = None

    def __enter__(self) -> FakeNode:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        self.closing = False
        self.socket_path.unlink(missing_ok=True)
        self._server = _Server(str(self.socket_path), _Handler)
        self._server.node = self
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()

    def stop(self) -> None:
        """Close all connections and remove the socket."""
        self.closing = True
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None
        self.socket_path.unlink(missing_ok=True)

    def tell(self, verb: str, object_id: str, *, trace_id: str = "", node_id: str = NODE_2, **fields: Any) -> None:
        """Emit an event."""
        with self.changed:
            self.events.append(
                {
                    "position": len(self.events) + 1,
                    "level": "final" if verb in ("vm.claimed", "vm.deleted") else "certified",
                    "verb": verb,
                    "topic": verb.partition(".")[0],
                    "record": "vm",
                    "object_id": object_id,
                    "node_id": node_id,
                    "account": "",
                    "at_ms": 1_700_000_000_000 + len(self.events),
                    "trace_id": trace_id,
                    "void": "",
                    "fields": fields,
                }
            )
            self.changed.notify_all()

    def add_vm(self, name: str, *, phase: str = "running", letter: str = "a", **changes: Any) -> dict[str, Any]:
        vm_id = "vm-" + letter * 16
        self.vms[vm_id] = vm_record(vm_id, name, phase=phase) | changes
        return self.vms[vm_id]

    def take_intent(self, raw: bytes) -> dict[str, Any]:
        """Validate and apply an intent."""
        if self.refuse is not None:
            raise self.refuse
        signed = parse_intent(raw)
        check_intent(verify_ed25519, signed, network_id=NETWORK_ID, now_ms=int(time.time() * 1000))
        with self.changed:
            self.intents.append(raw)
            self.changed.notify_all()
        event = parse_event(signed.intent.verb, signed.intent.body)
        object_id = signed.intent.object_id
        if isinstance(event, VmRequested):
            object_id = vm_id_of(signed.digest)
            if object_id not in self.vms:
                self._create(object_id, event_fields(event), trace_id_of(signed.digest), account_id_of(signed.intent.account))
        elif isinstance(event, VmDesired):
            self._change(object_id, event.desired.value, event.generation)
        elif isinstance(event, VmChange):
            self._alter(object_id, event)
        elif isinstance(event, VmScaled):
            self.vms[object_id]["spec"]["scaling"] = event_fields(event)["scaling"]
        elif not isinstance(event, VmDeleted):
            self.accounts.take(signed, event, object_id)
        else:
            placed = self.vms.pop(object_id)["placement"]
            if placed and self.outcome != "silent":
                self.tell("vm.gone", object_id, trace_id="", name="x")
        return {"object_id": object_id, "trace_id": trace_id_of(signed.digest), "token": {"lane": "00", "seq": 1}}

    def _create(self, vm_id: str, fields: dict[str, Any], trace_id: str, owner: str) -> None:
        vm = vm_record(vm_id, fields["name"], phase="pending")
        vm["spec"] |= fields
        vm |= {"trace_id": trace_id, "owner": owner, "placement": None, "node": ""}
        self.vms[vm_id] = vm
        if policy := fields["scaling"]:
            count = policy["replicas_min"]
            vm["service"] = {"name": policy["service"], "held_count": count, "needed_count": count, "cpu_percent": None}
            vm["service"] |= {"why": f"the minimum is {count}", "wait_s": 0}
            if fields["replica"] > count:
                vm |= {"phase": "standby", "reason": "its service does not need it now"}
                vm["status"]["ports"] = []
                return
        if self.outcome == "silent" or fields["desired"] == "stopped":
            vm["reason"] = "no node has enough capacity"
            return
        ports = [[port[0], port[1], port[2] or 40000 + index] for index, port in enumerate(fields["publish"])]
        holder: dict[str, Any] = {"trace_id": trace_id, "generation": 0, "reason": ""}
        self.tell("vm.claimed", vm_id, trace_id=trace_id, why="n2 has capacity")
        self.tell("vm.scheduled", vm_id, **holder, node_id=NODE_2)
        vm |= {"placement": {"node_id": NODE_2, "why": "n2 has capacity", "hlc": 1}, "node": "n2"}
        if self.outcome == "unknown":
            vm |= {"phase": "unknown", "reason": "its node n2 has been unreachable for 12s"}
            return
        self.tell("image.ready", vm_id, **holder, digest=DIGEST, cached=False, pulled_bytes=3 << 20, pulled_from=NODE_1)
        self.tell("net.leased", vm_id, **holder, address="127.0.0.1", ports=ports)
        self.tell("vm.created", vm_id, **holder, hypervisor="qemu/tcg")
        if self.outcome == "failed":
            vm["status"] |= {"phase": "failed", "reason": "the hypervisor exited with status 1"}
            vm |= {"phase": "failed", "reason": "the hypervisor exited with status 1"}
            self.tell("vm.failed", vm_id, **holder | {"reason": "the hypervisor exited with status 1"})
            return
        self.tell("vm.booted", vm_id, **holder)
        vm["status"] |= {"phase": "running", "address": "127.0.0.1", "ports": ports, "boot_ms": 1234}
        vm |= {"phase": "running", "reason": ""}
        self.tell("vm.ready", vm_id, **holder, address="127.0.0.1", ports=ports, boot_ms=1234)

    def _change(self, vm_id: str, desired: str, generation: int) -> None:
        vm = self.vms[vm_id]
        vm["spec"] |= {"desired": desired, "generation": generation}
        vm["status"] |= {"phase": desired, "generation": generation}
        vm |= {"phase": desired, "reason": ""}
        verb = {"running": "vm.ready", "paused": "vm.paused", "stopped": "vm.stopped"}[desired]
        self.tell(verb, vm_id, trace_id=vm["trace_id"], generation=generation, reason="", ports=[])

    def _alter(self, vm_id: str, event: VmChange) -> None:
        """Change a VM's size, volumes or name. A memory change waits for the next start."""
        vm = self.vms[vm_id]
        had = vm["spec"]["memory_mib"]
        spec = changed_spec(msgspec.convert(vm["spec"], VmSpec), event)
        vm["spec"] = msgspec.to_builtins(spec)
        rest = f"the VM still has {had}MiB of memory, not {spec.memory_mib}MiB" if spec.memory_mib != had else ""
        taken = {"taken_ms": int(time.time() * 1000), "size_bytes": 300 << 20, "has_memory": vm["phase"] == "running"}
        snapshots = [{"name": snapshot.name, **taken} for snapshot in spec.snapshots]
        vm["status"] |= {"revision": spec.revision, "rest": rest, "snapshots": snapshots}

    def networks(self, account: str) -> list[dict[str, Any]]:
        """Return the networks response, treating all VMs as owned by `account`."""
        known, claims = Networks(), self.accounts.claims
        said = {f"{account}/{key}": value for key, value in self.accounts.values.items()}
        for value_id, value in (said | self.accounts.foreign).items():
            known.put(value_id, value)
        handles = {claim["owner"]: claim["key"] for claim in claims if claim["space"] == "handle"}
        vms = [
            Member(vm["vm_id"], vm["spec"]["name"], tuple(vm["spec"]["networks"]), "fd00::a", "10.213.0.10")
            for vm in self.vms.values()
        ]
        return show_networks(known, account, vms, handle_of=lambda other: handles.get(other, ""), show_device=self._show_device)

    def _show_device(self, device: Device) -> dict[str, Any]:
        """Describe a device that is invited but has not joined."""
        shown = {"name": device.name, "mesh_address": "fd00::d", "gateway_id": device.gateway, "gateway": "node1"}
        return shown | {"state": "invited", "expires_s": device.expires_s, "heard_ago_s": None}

    def find_vm(self, wanted: str) -> dict[str, Any]:
        """Find a VM by id, name or prefix."""
        candidates = ((vm_id, vm["spec"]["name"]) for vm_id, vm in self.vms.items())
        return self.vms[pick_by_name_or_prefix(wanted, candidates=candidates, what="vm")]

    def find_image(self, wanted: str) -> dict[str, Any]:
        """Find an image by digest, name, prefix or tag."""
        images = {image["digest"]: image for image in self.shown_images()}
        for image in images.values():
            if any(tag["name"] == wanted.rpartition("/")[2] for tag in image["tags"]):
                return image
        return images[pick_by_name_or_prefix(wanted, candidates=((d, i["name"]) for d, i in images.items()), what="image")]

    def shown_images(self) -> list[dict[str, Any]]:
        """Return the images with their tags, which are stored as values."""
        tags = [
            (value.decode(), {"name": key.removeprefix("image/"), "account": self.accounts.writer, "account_label": ""})
            for key, value in self.accounts.values.items()
            if key.startswith("image/")
        ]
        return [image | {"tags": [tag for digest, tag in tags if digest == image["digest"]]} for image in self.images]

    def take_files(self, body: bytes) -> None:
        """Store uploaded context files. Resumed uploads are not supported."""
        sizes = {item.content: item.size_bytes for item in self.context}
        while body:
            content = body[:32].hex()
            end = FILE_HEAD_SIZE_BYTES + sizes[content]
            self.contents[content] = body[FILE_HEAD_SIZE_BYTES:end]
            assert hashlib.sha256(self.contents[content]).hexdigest() == content
            body = body[end:]

    def work_on_images(self, verb: str, query: dict[str, str], node: str) -> list[dict[str, Any]]:
        """Return the response lines of an image operation."""
        self.posts.append((f"{node} images/{verb}", query))
        if self.refuse is not None:
            error, self.refuse = self.refuse, None
            return [error_json(error)]
        image = self.find_image(query.get("image", "hello"))
        about = {"node": node, "digest": image["digest"], "name": image["name"], "size_bytes": image["size_bytes"]}
        used = about | {"used_ms": int(time.time() * 1000) - 3_600_500, "kept_by": ["its name hello"]}
        del used["node"]
        match verb:
            case "describe":
                return [{"result": about | MADE_OF}]
            case "pull":
                halves = {"done_bytes": 17 << 20, "total_bytes": 34 << 20}
                got = {"pulled_bytes": 34 << 20, "pulled_from": "n1", "cached": node == "n1"}
                return [halves, {"result": about | got}]
            case "verify":
                damaged = [] if query["repair"] == "1" or node == "n1" else [image["digest"]]
                found = {"checked_bytes": 34 << 20, "damaged": damaged, "is_whole": not damaged, "pulled_bytes": 0}
                return [{"result": about | found}]
            case "pin":
                return [{"result": about | {"is_pinned": query["unpin"] == "0"}}]
            case "remove":
                return [{"result": about | {"freed_bytes": 1 << 20, "images": [used], "still_on": ["n1"] * (node != "n1")}}]
            case "prune":
                return [{"result": {"node": node, "freed_bytes": 1 << 20, "images": [used | {"kept_by": []}]}}]
        caches = [{"name": "downloaded layers", "size_bytes": 131 << 20}, {"name": "build steps", "size_bytes": 0}]
        sizes = {"size_bytes": 34 << 20, "loose_bytes": 1 << 20, "quota_bytes": 20 << 30, "free_bytes": 50 << 30}
        return [{"result": {"node": node} | sizes | {"images": [used], "caches": caches}}]

    def status(self) -> dict[str, Any]:
        return {
            "node": {"id": NODE_1, "name": "n1", "version": "0.1.0", "uptime_s": 61.0, "data_dir": "/data"},
            "network": {
                "id": NETWORK_ID.hex(),
                "name": "home",
                "voters": 4,
                "quorum_size": 3,
                "fault_count_max": 1,
                "sight": {"seen_count": 1 if self.partitioned_s else 4, "voter_count": 4, "partitioned_s": self.partitioned_s},
            },
            "state": {
                "has_quorum": self.has_quorum,
                "observed_count": 12,
                "certified_count": 12,
                "uncertified_count": 0,
                "lanes": 4,
                "voters": [
                    {"name": f"n{i}", "node_id": f"x{i}", "online": i < 4, "last_ack_age_s": 0.2 * i} for i in range(1, 5)
                ],
            },
            "peers": [
                {"node_id": NODE_2, "name": "n2", "connected": True, "linked": True},
                {"node_id": "x3", "name": "n3", "connected": False, "linked": False},
            ],
            "host": {
                "hypervisor": "qemu",
                "accelerator": "tcg",
                "why": "no /dev/kvm",
                "hint": "",
                "capacity": {"vcpus": 4, "memory_mib": 6144, "disk_gib": 50},
                "free": {"vcpus": 3, "memory_mib": 5888, "disk_gib": 49},
                "gpus": [],
            },
            "vms": {"running": 1, "failed": 1},
            "warnings": [
                {
                    "text": "offline voters: n4",
                    "hint": "the cluster still has a quorum; on each offline voter, run `formation node`",
                }
            ],
        }

    def nodes(self) -> list[dict[str, Any]]:
        return [
            {
                "node_id": node_id,
                "name": name,
                "public_address": "127.0.0.1",
                "capacity": {"vcpus": 4, "memory_mib": 6144, "disk_gib": 50},
                "promised": {"vcpus": 1, "memory_mib": 256, "disk_gib": 1},
                "hypervisor": "qemu/tcg",
                "version": "0.1.0",
                "addresses": [],
                "live": name == "n1",
                "silent_s": 0.0 if name == "n1" else 42.0,
                "vms": 1,
            }
            for node_id, name in NAMES.items()
        ]


class FakeAccounts:
    """The keys, values and claims of accounts, modelled as far as commands can observe them."""

    def __init__(self) -> None:
        self.keys: dict[str, bytes] = {}
        self.recovery: dict[str, bytes] = {}
        self.delegations: dict[str, dict[str, dict[str, Any]]] = {}
        self.grants: dict[str, dict[str, str]] = {}
        self.offers: dict[str, str] = {}
        self.values: dict[str, bytes] = {}
        self.foreign: dict[str, bytes] = {}
        """Values of other accounts, by id."""
        self.writer = ""
        """The account that signed the last intent."""
        self.counts: dict[str, int] = {}
        self.claims: list[dict[str, Any]] = []
        self.events: list[Event] = []
        self.is_late = False
        """If set, intents are accepted but not applied."""

    def take(self, signed: SignedIntent, event: Event, object_id: str) -> None:
        """Check the signing key and apply the event."""
        account_id = self.writer = account_id_of(signed.intent.account)
        recovery = self.recovery.get(account_id, b"")
        wanted = {self.keys.get(account_id, signed.intent.account)}
        if isinstance(event, AccountKeyRotated | AccountRecoverySet) and recovery:
            wanted = {recovery} if isinstance(event, AccountRecoverySet) else wanted | {recovery}
        if signed.intent.key not in wanted:
            raise DeniedError(f"{event.verb}: not the account's current key")
        self.events.append(event)
        if not self.is_late:
            self._apply(account_id, event, object_id)

    def _apply(self, account_id: str, event: Event, object_id: str) -> None:
        space, _, key = object_id.partition("/")
        match event:
            case AccountKeyRotated(new_key=new_key):
                self.keys[account_id] = new_key
                self.delegations.pop(account_id, None)
            case AccountRecoverySet(recovery_key=recovery_key):
                self.recovery[account_id] = recovery_key
            case DelegationGiven():
                given = {"verbs": list(event.verbs), "prefix": event.prefix, "expires_ms": event.expires_ms}
                self.delegations.setdefault(account_id, {})[event.node_id] = given
            case DelegationRevoked(node_id=node_id):
                if self.delegations.get(account_id, {}).pop(node_id, None) is None:
                    raise ConflictError("no delegation to this node")
            case ClaimMade():
                held = next((claim for claim in self.claims if claim["id"] == object_id), None)
                if held is not None and (space not in ("name", "ingress") or held["owner"] != account_id):
                    raise ConflictError("held by did:key:zOther since height 3")
                self.claims = [claim for claim in self.claims if claim is not held] + [claim_record(space, key, account_id)]
            case ClaimReleased():
                self.claims = [claim for claim in self.claims if claim["id"] != object_id]
            case ValuePut(value=value):
                self.values[key] = value
            case ValueCounted(delta=delta):
                self.counts[key] = self.counts.get(key, 0) + delta
            case ValueRemoved():
                self.values.pop(key, None)
            case GrantGiven(account=account, level=level):
                self.grants.setdefault(object_id, {})[account] = Role(level).name.lower()
            case GrantRevoked(account=account):
                if self.grants.get(object_id, {}).pop(account, None) is None:
                    raise ConflictError("it has no role on this")
            case OwnershipTransferred(to=to):
                self.offers[object_id] = "" if to == account_id else to
            case _:
                pass

    def shown(self, account_id: str) -> dict[str, Any]:
        first = public_key_of_account(account_id)
        key = self.keys.get(account_id, first)
        return {
            "account_id": account_id,
            "label": "",
            "handle": next(
                (claim["key"] for claim in self.claims if (claim["space"], claim["owner"]) == ("handle", account_id)), ""
            ),
            "key": key.hex(),
            "is_rotated": key != first,
            "recovery_key": self.recovery.get(account_id, b"").hex(),
            "delegations": [
                {"node_id": node_id, "name": NAMES.get(node_id, "?"), "has_ended": False} | given
                for node_id, given in self.delegations.get(account_id, {}).items()
            ],
            "object_count": len(self.values),
            "size_bytes": 512 * len(self.values),
            "spine_time_ms": 0,
        }

    def values_of(self, query: dict[str, str]) -> Any:
        rows = [self._value(query["account"], key) for key in sorted(self.values.keys() | self.counts.keys())]
        if "key" not in query:
            return [row for row in rows if row["key"].startswith(query.get("prefix", ""))]
        for row in rows:
            if row["key"] == query["key"]:
                return row
        raise NotFoundError(f"the account has no value {query['key']!r}", hint="formation value list")

    def _value(self, account_id: str, key: str) -> dict[str, Any]:
        value = self.values.get(key)
        is_text = value is not None and value.isascii()
        return {
            "account": account_id,
            "key": key,
            "value_base64": None if value is None else base64.b64encode(value).decode(),
            "text": value.decode() if value is not None and is_text else None,
            "count": self.counts.get(key, 0),
            "seen": [] if value is None else ["5b" * 32],
        }


def claim_record(space: str, key: str, owner: str, *, left_ms: int | None = None) -> dict[str, Any]:
    """A claim as the API shows it."""
    return {
        "id": f"{space}/{key}",
        "space": space,
        "key": key,
        "owner": owner,
        "owner_name": NAMES.get(owner, key if space == "handle" else ""),
        "fence": [4, 1],
        "granted_ms": 0,
        "expires_ms": left_ms or 0,
        "left_ms": left_ms,
        "note": "",
    }


def vm_record(vm_id: str, name: str, *, phase: str) -> dict[str, Any]:
    """A VM as the API shows it."""
    return {
        "vm_id": vm_id,
        "owner": "did:key:z6Mkowner",
        "trace_id": "00112233aabbccdd",
        "created_ms": 0,
        "spec": {
            "name": name,
            "image": DIGEST,
            "image_name": "hello",
            "vcpus": 1,
            "memory_mib": 256,
            "disk_gib": 1,
            "publish": [[80, "tcp", 0]],
            "networks": ["default"],
            "env": {},
            "desired": "running",
            "generation": 0,
            "volumes": [],
            "shares": [],
            "health": None,
            "failover_s": 300,
            "restart": "on-failure",
            "require": {},
            "apart": "",
            "spread": "",
            "gpus": {},
            "cpu_pin": False,
            "replica": 0,
            "scaling": None,
            "secrets": "",
            "boot_generation": 0,
            "snapshots": [],
            "revision": 0,
        },
        "placement": {"node_id": NODE_2, "why": "n2 has capacity", "hlc": 1},
        "status": {
            "phase": phase,
            "reason": "",
            "since_ms": 0,
            "generation": 0,
            "address": "127.0.0.1",
            "ports": [[80, "tcp", 40000]],
            "boot_ms": 1234,
            "revision": 0,
            "has": None,
            "rest": "",
            "snapshots": [],
            "unkept": "",
            "cpu_percent": None,
        },
        "phase": phase,
        "reason": "",
        "node": "n2",
        "stays": "",
        "mesh_address": "",
        "service": None,
    }


MADE_OF = {
    "config": {
        "base": "debian:bookworm",
        "entrypoint": ["nginx", "-g", "daemon off;"],
        "history": [
            {"text": "INSTALL nginx-light", "layer": 1},
            {"text": "COPY site /srv/site", "layer": 2},
            {"text": "RUN nginx -t", "layer": None},
        ],
    },
    "layers": [{"digest": f"sha256:{n}" + "0" * 63, "size_bytes": size} for n, size in enumerate((60 << 20, 8 << 20, 4096))],
}
"""The result of an image's `describe` operation."""


def image_record(name: str = "hello", digest: str = DIGEST) -> dict[str, Any]:
    """An image as the API shows it."""
    return {
        "digest": digest,
        "name": name,
        "size_bytes": 34 << 20,
        "built_by": NODE_1,
        "built_ms": 0,
        "resources": {"vcpus": 1, "memory_mib": 256, "disk_gib": 1},
        "expose": [[80, "tcp"], [53, "udp"]],
        "holders": [NODE_1],
        "nodes": ["n1"],
        "built_on": NODE_1,
        "tags": [],
    }


def _line(value: dict[str, Any]) -> bytes:
    return json.dumps(value).encode() + b"\n"


class _Server(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True
    block_on_close = False
    node: FakeNode


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Server

    def address_string(self) -> str:
        return "unix"

    def log_message(self, *_: Any) -> None:
        pass

    def do_GET(self) -> None:
        self._answer(self._get)

    def do_POST(self) -> None:
        self._answer(self._post)

    def _answer(self, job: Callable[[list[str], dict[str, str]], None]) -> None:
        parts = urlsplit(self.path)
        query = {key: values[0] for key, values in parse_qs(parts.query).items()}
        try:
            job([unquote(part) for part in parts.path.split("/")[2:]], query)
        except FormationError as error:
            problem = problem_json(error)
            self._json(problem, status=problem["status"])
        except (BrokenPipeError, ConnectionResetError):
            self.close_connection = True

    def _get(self, path: list[str], query: dict[str, str]) -> None:
        node = self.server.node
        match path:
            case ["status"]:
                self._json(node.status())
            case ["nodes"]:
                self._json(node.nodes())
            case ["vms"]:
                self._json(list(node.vms.values()))
            case ["vms", wanted]:
                self._json(node.find_vm(wanted))
            case ["vms", wanted, "grants"]:
                vm = node.find_vm(wanted)
                grants = node.accounts.grants.get(vm["vm_id"], {})
                rows = [{"account_id": account, "role": role, "handle": ""} for account, role in grants.items()]
                shown = {"vm_id": vm["vm_id"], "owner": vm["owner"], "owner_handle": "alice", "grants": rows}
                self._json(shown | {"offered_to": node.accounts.offers.get(vm["vm_id"], "")})
            case ["vms", wanted, "logs"]:
                node.find_vm(wanted)
                node.permits.append(self.headers.get("Formation-Permit", ""))
                self._stream(iter([node.log]), "text/plain")
            case ["vms", wanted, "console"]:
                node.find_vm(wanted)
                self._stream(self._console(), "application/octet-stream")
            case ["exports", _]:
                self._file(IMAGE_ARCHIVE)
            case ["images"]:
                self._json(node.shown_images())
            case ["images", *wanted]:
                self._json(node.find_image("/".join(wanted)))
            case ["events"]:
                # Reject the same queries as a real node.
                parse_event_query(query.items(), now_ms=0, find_node=str, find_account=str)
                self._stream(self._events(query), "text/event-stream")
            case ["accounts", account_id]:
                self._json(node.accounts.shown(account_id))
            case ["values"]:
                self._json(node.accounts.values_of(query))
            case ["networks"]:
                self._json(node.networks(query["account"]))
            case ["claims"]:
                self._json([claim for claim in node.accounts.claims if query.get("space") in (None, claim["space"])])
            case _ if "/".join(path) in node.files:
                name = "/".join(path)
                data = node.files[name].pop(0)
                self._file(data)
            case _ if "/".join(path) in node.answers:
                answer = node.answers["/".join(path)]
                if isinstance(answer, FormationError):
                    raise answer
                self._json(answer)
            case _:
                raise NotFoundError("no such route")

    def _post(self, path: list[str], query: dict[str, str]) -> None:
        node = self.server.node
        match path:
            case ["secrets"]:
                data = self._body()
                parse_secrets(data)
                self._json({"digest": digest_of(data)}, status=201)
            case ["intents"]:
                self._json(node.take_intent(self._body()), status=202)
            case ["images", "context"]:
                body = self._body()
                node.context = [msgspec.json.decode(line, type=ContextItem) for line in body.splitlines()]
                check_items(node.context)
                missing = [[i.content, 0] for i in node.context if i.kind == "file" and i.content not in node.contents]
                result = {"context": hashlib.sha256(body).hexdigest(), "missing_bytes": 1}
                self._stream(iter((_line({"missing": missing}), _line({"result": result}))), "application/x-ndjson")
            case ["images", "files"]:
                body = self._body()
                node.uploads.append(body)
                node.take_files(body)
                self._stream(iter([_line({"result": {"received_bytes": len(body)}})]), "application/x-ndjson")
            case ["images", "import"]:
                self._body()
                node.posts.append(("images/import", query))
                said = [{"built_by": NODE_2, "signed_by": NODE_2}]
                last = {"image": image_record(), "provenance": said, "was_container": "context" not in query}
                self._stream(iter((_line({"step": "read", "text": query["reference"]}), _line(last))), "application/x-ndjson")
            case ["images", "build"]:
                self._body()
                files = {
                    i.path: node.contents.get(i.content, i.content.encode()) for i in node.context if i.kind != "directory"
                }
                node.builds.append((query, files))
                self._stream(self._build(query), "application/x-ndjson")
            case ["images", verb]:
                self._body()
                self._stream(map(_line, node.work_on_images(verb, query, "n1")), "application/x-ndjson")
            case ["nodes", node_id, "images", verb]:
                self._body()
                name = next(name for name, known in (("n1", NODE_1), ("n2", NODE_2)) if known == node_id)
                node.permits.append(self.headers.get("Formation-Permit", ""))
                self._stream(map(_line, node.work_on_images(verb, query, name)), "application/x-ndjson")
            case ["voters"]:
                if node.refuse is not None:
                    raise node.refuse
                node.posts.append(("voters", json.loads(self._body())))
                self._json(node.answers["voters"])
            case ["vms", wanted, "exec"]:
                node.find_vm(wanted)
                node.permits.append(self.headers.get("Formation-Permit", ""))
                self._begin_stream("application/octet-stream")
                run_program(self.rfile, self._write_chunk)
                self._write_chunk(b"")
                self.close_connection = True
            case ["vms", wanted, "migrate"]:
                node.posts.append(("/".join(path), json.loads(self._body())))
                if node.refuse is not None:
                    raise node.refuse
                vm = node.find_vm(wanted)
                vm |= {"placement": {"node_id": NODE_1, "why": "", "hlc": 2}, "node": "n1", "reason": node.migrated_reason}
                self._json({"vm_id": vm["vm_id"], "node_id": NODE_1, "node": "n1"})
            case ["vms", wanted, "sleep" | "wake" as action]:
                node.posts.append(("/".join(path), json.loads(self._body())))
                if node.refuse is not None:
                    raise node.refuse
                vm = node.find_vm(wanted)
                vm["status"]["is_asleep"] = action == "sleep"
                self._json(vm)
            case ["vms", _, "console", "input"]:
                node.typed += self._body()
                self.send_response(204)
                self.end_headers()
            case _ if "POST " + "/".join(path) in node.answers:
                node.posts.append(("/".join(path), json.loads(self._body())))
                answer = node.answers["POST " + "/".join(path)]
                if isinstance(answer, FormationError):
                    raise answer
                self._json(answer)
            case _:
                raise NotFoundError("no such route")

    def _body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return body

    def _build(self, query: dict[str, str]) -> Iterator[bytes]:
        node = self.server.node
        yield b'{"step":"parse","text":"Formfile, 5 lines"}\n'
        if node.build_error is not None:
            error = node.build_error
            yield _line(error_json(error))
            return
        yield b'{"step":"done","text":"hello"}\n'
        yield json.dumps({"image": image_record(query.get("name", "hello")), "cached": False}).encode() + b"\n"

    def _console(self) -> Iterator[bytes]:
        node = self.server.node
        sent = 0
        yield b"welcome\r\n"
        while not node.closing:
            if len(node.typed) > sent:
                yield node.typed[sent:]
                sent = len(node.typed)
            time.sleep(_STREAM_WAIT_S)

    def _events(self, query: dict[str, str]) -> Iterator[bytes]:
        node = self.server.node
        since = query.get("since", str(len(node.events)))
        # A time is treated as earlier than all events.
        position = int(since) if since.isdecimal() else 0
        # The position is fixed before the headers are sent, because the client then assumes that it misses nothing.
        return self._events_behind(position, query)

    def _events_behind(self, position: int, query: dict[str, str]) -> Iterator[bytes]:
        node = self.server.node
        yield b": open\n\n"
        while not node.closing:
            for event in node.events[position:]:
                position = event["position"]
                wanted = all(
                    query.get(k) in (None, event[f])
                    for k, f in (("trace", "trace_id"), ("object", "object_id"), ("topic", "topic"))
                )
                if wanted:
                    yield f"id: {position}\nevent: {event['verb']}\ndata: {json.dumps(event)}\n\n".encode()
                if wanted and node.break_streams:
                    node.break_streams -= 1
                    return
            if query.get("follow") == "0":
                return
            with node.changed:
                if len(node.events) == position:
                    node.changed.wait(timeout=_STREAM_WAIT_S)

    def _json(self, value: Any, *, status: int = 200) -> None:
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _file(self, data: bytes) -> None:
        """Send a file, and truncate the response if the file begins with `cut`."""
        self.send_response(200)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.wfile.write(f"{len(data):x}\r\n".encode() + data + b"\r\n")
        if data.startswith(b"cut"):
            self.close_connection = True
            return
        self.wfile.write(b"0\r\n\r\n")

    def _stream(self, chunks: Iterator[bytes], media_type: str) -> None:
        self._begin_stream(media_type)
        for chunk in chunks:
            self._write_chunk(chunk)
        self._write_chunk(b"")

    def _begin_stream(self, media_type: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", media_type)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()

    def _write_chunk(self, chunk: bytes) -> None:
        """An empty chunk ends the body."""
        self.wfile.write(f"{len(chunk):x}\r\n".encode() + chunk + b"\r\n")
        self.wfile.flush()


def main() -> None:
    """Run a fake node for manual tests: python -m tests.unit.cli.fake_node SOCKET."""
    import sys

    with FakeNode(Path(sys.argv[1])) as node:
        node.add_vm("web", letter="a")
        node.add_vm("db", phase="failed", letter="b", reason="the hypervisor exited with status 1")
        node.add_vm("cache", phase="booting", letter="c")
        node.tell("vm.ready", "vm-" + "a" * 16, address="127.0.0.1", ports=[[80, "tcp", 40000]], boot_ms=1234)
        while True:
            time.sleep(1)


if __name__ == "__main__":
    main()
