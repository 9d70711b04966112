"""Chooses the kernel modules that guests need from an unpacked kernel package, as initramfs entries."""

from __future__ import annotations

import lzma
import re
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from itertools import chain
from pathlib import Path

from formation.core.errors import HostError
from formation.pack.base.kmod_index import kmod_index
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
# Patterns of the modules that the kernel loads on demand. Only the images that ask for them have their archive.
MODULES_OPTIONAL = (
    *("tun", "wireguard", "fuse", "cuse", "bridge", "br_netfilter", "veth", "macvlan", "ipvlan", "dummy", "8021q", "vxlan"),
    *("nf_*", "nft_*", "nfnetlink*", "xt_*", "ts_*", "ip_set*", "ip_tables", "ip6_tables", "ipt_*", "ip6t_*", "ip*table_*"),
    *("tcp_bbr", "sch_fq", "udp_diag"),
    *("nfsv3", "nfsv4", "nfsd", "cifs", "nls_utf8", "nls_ascii", "nls_cp437", "nls_cp850", "nls_iso8859_1", "nls_iso8859_15"),
    # SMB requests these by the names of their algorithms.
    *("ccm", "cmac", "ctr", "ecb", "gcm", "ghash_generic", "md4", "sha512_generic"),
    # The processors' own AES, which `guest/attached/nas.c` loads for SMB.
    *("aesni_intel", "aes_ce_blk", "aes_ce_ccm", "ghash_ce"),
)
# The archive lists these in place of its modules, so that no node combines it with a kernel update that has fewer. Add one
# whenever a release adds a module to `MODULES_OPTIONAL` that a service cannot do without.
OPTIONAL_EDITIONS = ("optional-1",)
OPTIONAL_LIST = "lib/modules/optional"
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
    for name in depends:
        yield regular_file(f"lib/modules/{release.name}/{name}.ko", path_of[name].read_bytes())
    lines = (_dependency_line(name, depends, suffix=".ko") + "\n" for name in depends)
    yield regular_file(f"lib/modules/{release.name}/modules.dep", "".join(lines).encode())
    for file, wanted in lists.items():
        yield regular_file(f"lib/modules/{file}", (" ".join(name for name in wanted if name in depends) + "\n").encode())


def optional_entries(tree: Path) -> Iterator[CpioEntry]:
    """Yield a directory like /lib/modules, for `guest/setup/modules.c` and for the `modprobe` of busybox or kmod."""
    release, path_of, built_in = _find_modules(tree)
    depends: dict[str, tuple[str, ...]] = {}
    for name in path_of:
        if any(fnmatchcase(name, pattern) for pattern in MODULES_OPTIONAL):
            _collect_module(name, path_of, built_in, depends)
    modules = {name: path_of[name].read_bytes() for name in depends}
    lines = {name: _dependency_line(name, depends, suffix=".ko.xz") for name in depends}
    aliases = [(alias, name) for name, module in modules.items() for alias in _module_aliases(module)]
    # The files stay in the guest's memory. Every distribution's modprobe reads xz, and a higher preset would save little.
    files = {f"{name}.ko.xz": lzma.compress(module, check=lzma.CHECK_CRC32, preset=0) for name, module in modules.items()}
    files |= {
        "modules.dep": "".join(f"{line}\n" for line in lines.values()).encode(),
        "modules.dep.bin": kmod_index(lines.items()),
        "modules.alias": "".join(f"alias {alias} {name}\n" for alias, name in aliases).encode(),
        "modules.alias.bin": kmod_index(aliases),
        "modules.builtin": (release / "modules.builtin").read_bytes(),
        "modules.builtin.bin": kmod_index((name, "") for name in built_in),
    }
    for name, data in files.items():
        yield regular_file(f"modules/{release.name}/{name}", data)
    yield regular_file(OPTIONAL_LIST, " ".join(OPTIONAL_EDITIONS).encode())


def _dependency_line(name: str, depends: dict[str, tuple[str, ...]], *, suffix: str) -> str:
    """Return a line of `modules.dep`, which has all transitive dependencies, nearest first."""
    return f"{name}{suffix}:" + "".join(f" {need}{suffix}" for need in reversed(_all_needs(depends[name], depends)))


def _module_aliases(module: bytes) -> list[str]:
    """Return the names by which the kernel requests a module. Only those of hardware have wildcards, and are left out."""
    return [alias.decode().replace("-", "_") for alias in re.findall(rb"alias=([\w:().-]+)\0", module)]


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
