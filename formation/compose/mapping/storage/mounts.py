"""Maps each mount to a volume, a copy, a share or memory."""

from __future__ import annotations

import posixpath
from collections.abc import Sequence

from formation.compose import names
from formation.compose.history import History
from formation.compose.load.model import Node, Project
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import VOLUME_OPTIONS, read_options
from formation.compose.mapping.host_paths import Content, content_of, host_path, is_placeholder
from formation.compose.mapping.key_check import EXTENSION, Findings
from formation.compose.mapping.storage.bind_kinds import DATA_ACTIONS, Bind, BindKinds
from formation.compose.mapping.storage.binds import Binds
from formation.compose.mapping.storage.bound_volumes import as_bind_mount, is_bound
from formation.compose.mapping.storage.mount import Mount, add_tmpfs, map_tmpfs, normalised, read_mounts
from formation.compose.mapping.storage.nas import is_on_nas, map_nas_mount
from formation.compose.mapping.storage.serial import map_serial_entries
from formation.compose.mapping.storage.system_mounts import map_system_mount
from formation.compose.mapping.storage.volume_uses import Uses
from formation.core.share import ShareSpec, check_shares


class Storage:
    """The mounts of an app."""

    def __init__(self, project: Project, findings: Findings, history: History) -> None:
        self.uses = Uses()
        self._project, self._history = project, history
        self._shares: dict[str, list[Mount]] = {}
        self._options = {
            key: read_options(node.get(EXTENSION), VOLUME_OPTIONS, f"volume {key}: {EXTENSION}", findings)
            for key, node in project.section("volumes").items()
        }

    def map_mounts(self, drafts: Sequence[Draft]) -> None:
        """Map the services' `volumes`, `tmpfs` and serial devices."""
        mounts = [as_bind_mount(mount, self._history) for draft in drafts for mount in read_mounts(draft)]
        found = {mount: self._read_bind(mount) for mount in mounts if _source_of(mount) is not None}
        binds = [bind for bind in found.values() if bind is not None]
        kinds = BindKinds(names.app_label(self._project.name), self._project.directory, binds, self._history)
        mapper = Binds(self.uses, kinds, binds)
        for mount in mounts:
            if mount not in found:
                self._map_other(mount)
            elif bind := found[mount]:
                mapper.map(bind)
        for draft in drafts:
            map_serial_entries(draft)
            for node in draft.at("tmpfs").elements:
                path, _, options = node.value.partition(":")
                map_tmpfs(draft, normalised(path), node, options)
            draft.fields["named_volumes"] = tuple(volume.name for volume in draft.fields.get("volumes", ()))

    def _read_bind(self, mount: Mount) -> Bind | None:
        """Look at the source of a mount, unless it is one of the host's own files, or the project may not use it."""
        node = _source_of(mount)
        assert node is not None
        source = host_path(node, self._project)
        if not mount.action and map_system_mount(self.uses, mount, source):
            return None
        if source.is_unset or mount.action == "volume" or is_placeholder(source.path, self._project.confinement):
            return Bind(mount=mount, source=source, content=Content.ABSENT)
        if not self._project.allows_path(source.path, node.location, mount.draft.findings):
            return None
        return Bind(mount=mount, source=source, content=content_of(source.path))

    def _map_other(self, mount: Mount) -> None:
        draft, kind, source = mount.draft, mount.node.value_at("type"), mount.node.get("source")
        if mount.node.value_at("volume", "nocopy") or (mount.lender and kind == "volume"):
            draft.unfilled_paths[mount.target] = mount.node
        if "share" in mount.options:
            self._add_share(mount, mount.options["share"])
        elif "volume" in mount.options:
            self.uses.add_existing(mount, mount.options["volume"], self._history)
        elif mount.action in ("copy", "host", *DATA_ACTIONS):
            draft.error(mount.node, f"the mount at {mount.target} has no host path", f"remove {mount.action} from mounts")
        elif kind == "tmpfs":
            add_tmpfs(draft, mount.target, mount.node.value_at("tmpfs", "size", default=0))
            if mode := mount.node.get("tmpfs", "mode"):
                draft.tmpfs_options[mount.target] = {f"mode={mode.value:o}": mode}
        elif kind != "volume":
            draft.error(mount.node, f"mounts of type {kind} are not supported", f"drop it with {mount.override('skip')}")
        elif source is not None and source.value:
            self._map_named(mount, source.value)
        else:
            name = names.anonymous_volume_name(draft.app, mount.lender or draft.name, mount.target)
            self.uses.add(mount, name, origin=f"{mount.lender or draft.name}:{mount.target}")

    def _map_named(self, mount: Mount, key: str) -> None:
        draft = mount.draft
        definition = draft.project.section("volumes")[key]
        own = {name: setting.value for name, setting in self._options[key].items()}
        subpath = posixpath.normpath(mount.node.value_at("volume", "subpath") or ".").strip("/")
        is_external = definition.value_at("external", default=False)
        if subpath != "." and (is_external or "share" in own):
            draft.error(mount.node, f"a subpath of {key} cannot be mounted", "mount the whole volume or share")
        elif "share" in own:
            self._add_share(mount, own["share"])
        elif mount.action != "volume" and is_on_nas(definition):
            map_nas_mount(mount, key, definition.entries["driver_opts"], subpath="" if subpath == "." else subpath)
        elif mount.action == "volume" or _is_disk(mount, key, definition):
            docker_name = definition.value_at("name") or (key if is_external else f"{draft.app}_{key}")
            # An external volume may be another app's own.
            candidates = names.volume_name_candidates(docker_name) if is_external else ()
            existing = (each for each in candidates if each in self._history.account_volumes)
            name = next(existing, names.volume_name(docker_name))
            place, origin = f"volume:{name}", key
            if subpath != ".":
                place, origin = f"{place}/{subpath}", f"{key}/{subpath}"
                name = names.path_volume_name(draft.app, place)
            self.uses.add(mount, name, origin=origin, place=place, size_gib=own.get("size"), is_external=is_external)

    def _add_share(self, mount: Mount, name: str) -> None:
        share = ShareSpec(name=name, path=mount.target, is_read_only=mount.is_read_only)
        with mount.draft.checking(mount.node):
            check_shares((share,), volume_paths=())
            mount.draft.fields["shares"] = (*mount.draft.fields.get("shares", ()), share)
            self._shares.setdefault(name, []).append(mount)

    def check_shares(self) -> None:
        """Report the shares that several VMs expect to have in common."""
        for name, mounts in self._shares.items():
            nodes = {mount.draft.setting("only_on", ()) for mount in mounts}
            vms = {"" if mount.draft.grouping.is_container else mount.draft.name for mount in mounts}
            if len(vms) > 1 and (len(nodes) > 1 or len(nodes.pop()) != 1):
                mounts[-1].draft.warn(
                    mounts[-1].node,
                    f"the services that mount the share {name} may run on different nodes, and then see different directories",
                    "offer the share on one node, or from one network file system, or set only_on",
                )


def _source_of(mount: Mount) -> Node | None:
    """Return the path of a bind mount, unless `x-formation` has replaced it."""
    is_bind = mount.node.value_at("type") == "bind" and not mount.options.keys() & {"share", "volume"}
    return mount.node.get("source") if is_bind else None


def _is_disk(mount: Mount, key: str, definition: Node) -> bool:
    """Return whether a named volume is local storage. Otherwise handle it, or report it."""
    draft, driver = mount.draft, definition.value_at("driver", default="local")
    options = {name: str(value) for name, value in definition.value_at("driver_opts", default={}).items() if value}
    node = definition.get("driver_opts") or definition.get("driver") or definition
    hint = f"mount it on a node, offer it as a share, and give the volume `{EXTENSION}: {{share: NAME}}`"
    if driver == "local" and options.get("type") == "tmpfs":
        # Unlike other tmpfs mounts, such a volume allows programs.
        map_tmpfs(draft, mount.target, node, f"exec,{options.get('o', '')}")
        return False
    if is_bound(definition):
        message = f"volume {key} is not bound to a directory of the host, and is empty at the first deployment"
        draft.warn(node, message, f"to use the directory, add {mount.override('host')}")
        return True
    if driver != "local" or options:
        draft.error(node, f"volume {key} needs a driver or a file system other than NFS and CIFS", hint)
    return driver == "local" and not options
