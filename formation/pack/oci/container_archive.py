"""Converts an image back into a container image, as an archive for `docker load`.

It has the same files and defaults as the container image that was imported, but other layers and so another id.
Sources: moby/docker-image-spec, spec.md; OCI image specification 1.1, layer.md ("Whiteouts").
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import shutil
import stat
import tarfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from formation.core.errors import DecodeError
from formation.core.units import MIB
from formation.pack.fs.erofs import extract_content
from formation.pack.fs.erofs_reader import ErofsEntry
from formation.pack.manifest import MANIFEST_SIZE_MAX_BYTES, ImageManifest, parse_manifest
from formation.pack.oci.layout import container_run_config
from formation.pack.service_options import options_of

_PIECE_SIZE_BYTES = 1 * MIB
_NS_PER_S = 1_000_000_000
_OVERLAY = ("trusted.overlay.", "user.overlay.")
_TYPES = {stat.S_IFDIR: tarfile.DIRTYPE, stat.S_IFLNK: tarfile.SYMTYPE, stat.S_IFIFO: tarfile.FIFOTYPE}

Write = Callable[[bytes], object]


def write_container_archive(bundle: Path, digest: str, write: Write, *, tag: str, work: Path) -> None:
    """Convert the image with this digest in an unpacked bundle. `work` is a private directory with space for one layer.

    Raises:
      DecodeError: the bundle is corrupt.
      HostError, OSError: a layer cannot be unpacked.
    """
    with _verified_blob(bundle, digest).open("rb") as file:
        manifest = parse_manifest(file.read(MANIFEST_SIZE_MAX_BYTES + 1))
    names, diff_ids = [], []
    for index, blob in enumerate(manifest.layers):
        _convert_layer(_verified_blob(bundle, blob.digest), work / "tree", layer := work / "layer.tar")
        names.append(f"layer-{index}.tar")
        diff_ids.append(_digest_of(layer))
        with layer.open("rb") as file:
            _write_member(write, names[-1], layer.stat().st_size, iter(lambda: file.read(_PIECE_SIZE_BYTES), b""))
        layer.unlink()
    documents = {
        "config.json": _config(manifest, diff_ids),
        "manifest.json": [{"Config": "config.json", "RepoTags": [tag], "Layers": names}],
    }
    for name, document in documents.items():
        data = msgspec.json.encode(document, order="sorted")
        _write_member(write, name, len(data), [data])
    write(bytes(2 * tarfile.BLOCKSIZE))


def _config(manifest: ImageManifest, diff_ids: list[str]) -> dict[str, Any]:
    config, run = manifest.config, container_run_config(manifest)
    run["Env"] += [f"{each.key}={each.value}" for each in config.env if each.scope == f"service:{config.name}"]
    run["Labels"] = dict(options_of(config).labels) | run["Labels"]
    if (health := config.health) is not None and health.command:
        times_s = {"Interval": health.interval_s, "Timeout": health.timeout_s, "StartPeriod": health.start_period_s}
        run["Healthcheck"] = {"Test": ["CMD", *health.command], "Retries": health.retries}
        run["Healthcheck"] |= {name: time_s * _NS_PER_S for name, time_s in times_s.items()}
    rootfs = {"type": "layers", "diff_ids": diff_ids}
    return {"architecture": manifest.architecture.name, "os": "linux", "config": run, "rootfs": rootfs}


def _convert_layer(image: Path, tree: Path, layer: Path) -> None:
    entries, first_names = extract_content(image, tree), dict[int, str]()
    with tarfile.open(layer, "w", format=tarfile.PAX_FORMAT, encoding="utf-8", errors="surrogateescape") as archive:
        for entry in entries:
            path, kind = tree / entry.path, stat.S_IFMT(entry.mode)
            if kind in (stat.S_IFDIR, stat.S_IFREG):
                # An image may have files that their owner cannot read, such as /etc/shadow.
                path.chmod(0o700)
            if kind == stat.S_IFCHR:
                directory, name = posixpath.split(entry.path)
                archive.addfile(tarfile.TarInfo(posixpath.join(directory, f".wh.{name}")))
            elif kind == stat.S_IFREG:
                _add_file(archive, entry, path, first_name=first_names.setdefault(entry.inode, entry.path))
            elif kind in _TYPES and entry.path:
                archive.addfile(_member(entry, path, _TYPES[kind], os.readlink(path) if kind == stat.S_IFLNK else ""))
            if entry.attributes.get("trusted.overlay.opaque") == b"y":
                archive.addfile(tarfile.TarInfo(posixpath.join(entry.path, ".wh..wh..opq")))
    shutil.rmtree(tree)


def _add_file(archive: tarfile.TarFile, entry: ErofsEntry, path: Path, *, first_name: str) -> None:
    if first_name != entry.path:
        archive.addfile(_member(entry, path, tarfile.LNKTYPE, first_name))
        return
    member = _member(entry, path, tarfile.REGTYPE, "")
    member.size = entry.size_bytes
    with path.open("rb") as file:
        archive.addfile(member, file)


def _member(entry: ErofsEntry, path: Path, member_type: bytes, target: str) -> tarfile.TarInfo:
    member = tarfile.TarInfo(entry.path)
    member.type, member.linkname, member.mode = member_type, target, stat.S_IMODE(entry.mode)
    member.uid, member.gid, member.mtime = entry.user_id, entry.group_id, int(path.lstat().st_mtime)
    member.pax_headers = {
        f"SCHILY.xattr.{name}": value.decode("utf-8", "surrogateescape")
        for name, value in entry.attributes.items()
        if not name.startswith(_OVERLAY) and "=" not in name
    }
    return member


def _write_member(write: Write, name: str, size_bytes: int, pieces: Iterable[bytes]) -> None:
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    write(member.tobuf(tarfile.PAX_FORMAT))
    for piece in pieces:
        write(piece)
    write(bytes(-size_bytes % tarfile.BLOCKSIZE))


def _verified_blob(bundle: Path, digest: str) -> Path:
    path = bundle / "blobs/sha256" / digest.removeprefix("sha256:")
    if not path.is_file() or _digest_of(path) != digest:
        raise DecodeError(f"blob {digest[:19]} of the exported image is missing or corrupt")
    return path


def _digest_of(path: Path) -> str:
    with path.open("rb") as file:
        return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"
