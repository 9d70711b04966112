"""Chooses the kernel modules that guests need from an unpacked kernel package, as initramfs entries."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path

from formation.core.errors import HostError
from formation.pack.base.packages import CACHE_HINT
from formation.pack.fs.cpio import CpioEntry, regular_file

# In load order. Dependencies are read from the modules.
MODULES_FIRST = ("virtio_pci", "virtio_blk", "virtio_console", "virtio_net", "overlay")
# Loaded only for an image with layers, before the root is mounted.
MODULES_LAYERS = ("erofs",)
# Loaded without delaying the service.
MODULES_LATER = ("vmw_vsock_virtio_transport", "virtio_rng", "virtio_balloon", "virtio_mem", "button", "evdev")
# Loaded only for a guest with host shares.
MODULES_SHARES = ("virtiofs",)
# In an archive of their own, because they are larger than all the rest of the initramfs.
MODULES_NFS = {"client": "nfsv4", "server": "nfsd"}
# Only the image of an app VM has these, in a further archive.
MODULES_CONTAINERS = ("erofs", "virtio_scsi", "sd_mod", "veth", "tcp_diag")
_BASE_LISTS = {"first": MODULES_FIRST, "layers": MODULES_LAYERS, "later": MODULES_LATER, "shares": MODULES_SHARES}


def module_entries(tree: Path) -> Iterator[CpioEntry]:
    """Yield the modules and a `modules.dep`, which lets busybox's modprobe load them all in one process."""
    return _listed_entries(tree, _BASE_LISTS)


def container_module_entries(tree: Path) -> Iterator[CpioEntry]:
    """Yield what an app VM needs on top of `module_entries`."""
    base = set(module_entries(tree))
    return (entry for entry in _listed_entries(tree, {**_BASE_LISTS, "containers": MODULES_CONTAINERS}) if entry not in base)


def _listed_entries(tree: Path, lists: Mapping[str, tuple[str, ...]]) -> Iterator[CpioEntry]:
    release, path_of, built_in = _find_modules(tree)
    depends: dict[str, tuple[str, ...]] = {}
    for name in chain.from_iterable(lists.values()):
        _collect_module(name, path_of, built_in, depends)
    lines = []
    for name, needs in depends.items():
        yield regular_file(f"lib/modules/{release.name}/{name}.ko", path_of[name].read_bytes())
        # modprobe needs all transitive dependencies, nearest first.
        lines.append(f"{name}.ko:{''.join(f' {need}.ko' for need in reversed(_all_needs(needs, depends)))}\n")
    yield regular_file(f"lib/modules/{release.name}/modules.dep", "".join(lines).encode())
    for file, wanted in lists.items():
        yield regular_file(f"lib/modules/{file}", (" ".join(name for name in wanted if name in depends) + "\n").encode())


def nfs_entries(tree: Path) -> Iterator[CpioEntry]:
    """Yield the modules, and the lists in load order that `guest/net/nfs_modules.c` reads."""
    _, path_of, built_in = _find_modules(tree)
    needed: set[str] = set()
    for role, name in MODULES_NFS.items():
        depends: dict[str, tuple[str, ...]] = {}
        _collect_module(name, path_of, built_in, depends)
        needed |= depends.keys()
        yield regular_file(f"lib/modules/nfs/{role}", "".join(f"{each}\n" for each in depends).encode())
    for name in sorted(needed):
        yield regular_file(f"lib/modules/nfs/{name}.ko", path_of[name].read_bytes())


def _find_modules(tree: Path) -> tuple[Path, dict[str, Path], set[str]]:
    """Return the modules' directory, their files by name, and the names of those that are built in."""
    folder = next((d for d in (tree / "lib/modules", tree / "usr/lib/modules") if d.is_dir()), None)
    release = min(folder.iterdir(), default=None) if folder else None
    if release is None:
        raise HostError("the kernel package contains no modules", hint=CACHE_HINT)
    path_of = {p.name.removesuffix(".ko").replace("-", "_"): p for p in sorted(release.rglob("*.ko"))}
    built_in = {Path(line).stem.replace("-", "_") for line in (release / "modules.builtin").read_text().splitlines()}
    return release, path_of, built_in


def _collect_module(name: str, path_of: dict[str, Path], built_in: set[str], depends: dict[str, tuple[str, ...]]) -> None:
    """Add a module after its dependencies, unless it is built into the kernel."""
    if name in depends or name in built_in:
        return
    if name not in path_of:
        raise HostError(f"the kernel package has no uncompressed module {name}, which guests need", hint=CACHE_HINT)
    needs = tuple(n for n in module_depends(path_of[name].read_bytes()) if n not in built_in)
    for need in needs:
        _collect_module(need, path_of, built_in, depends)
    depends[name] = needs


def _all_needs(needs: Iterable[str], depends: dict[str, tuple[str, ...]]) -> list[str]:
    ordered: list[str] = []
    for need in needs:
        for each in (*_all_needs(depends[need], depends), need):
            if each not in ordered:
                ordered.append(each)
    return ordered


def module_depends(module: bytes) -> tuple[str, ...]:
    """Return a kernel module's dependencies, from `depends=` in its .modinfo section."""
    match = re.search(rb"(?:^|\0)depends=([A-Za-z0-9_,-]*)\0", module)
    return tuple(n.replace("-", "_") for n in match[1].decode().split(",") if n) if match else ()
