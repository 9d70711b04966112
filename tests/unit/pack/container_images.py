"""Helpers that build container images and run a real registry on loopback."""

from __future__ import annotations

import gzip
import io
import json
import shutil
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from formation.core.ids import Digest, digest_of
from formation.core.linux.architecture import NATIVE
from formation.pack.oci.layout import ImageBundle

MEDIA_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
MEDIA_INDEX = "application/vnd.oci.image.index.v1+json"
MEDIA_CONFIG = "application/vnd.oci.image.config.v1+json"
MEDIA_LAYER = "application/vnd.oci.image.layer.v1.tar"


def plain(data: bytes) -> bytes:
    """No compression."""
    return data


def member(name: str, content: str | bytes = b"", **fields: Any) -> tuple[tarfile.TarInfo, bytes]:
    """Return a tar member: a regular file, unless `type=` is given."""
    data = content.encode() if isinstance(content, str) else content
    info = tarfile.TarInfo(name)
    info.size = len(data)
    for key, value in fields.items():
        setattr(info, key, value)
    return info, data


def folder(name: str, mode: int = 0o755, **fields: Any) -> tuple[tarfile.TarInfo, bytes]:
    return member(name, type=tarfile.DIRTYPE, mode=mode, **fields)


def link(name: str, target: str) -> tuple[tarfile.TarInfo, bytes]:
    return member(name, type=tarfile.SYMTYPE, linkname=target)


def hard_link(name: str, target: str) -> tuple[tarfile.TarInfo, bytes]:
    return member(name, type=tarfile.LNKTYPE, linkname=target)


def make_tar(*members: tuple[tarfile.TarInfo, bytes], form: int = tarfile.PAX_FORMAT) -> bytes:
    """Return a tar archive of the members, in order."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=form) as archive:
        for info, data in members:
            archive.addfile(info, io.BytesIO(data))
    return buffer.getvalue()


@dataclass
class Layout:
    """An OCI layout that is being written."""

    root: Path
    entries: list[dict[str, Any]] = field(default_factory=list)

    def __post_init__(self) -> None:
        (self.root / "blobs" / "sha256").mkdir(parents=True)
        (self.root / "oci-layout").write_text('{"imageLayoutVersion":"1.0.0"}')

    def path(self, digest: str) -> Path:
        return self.root / "blobs" / "sha256" / digest.removeprefix("sha256:")

    def put(self, data: bytes, media_type: str, **more: Any) -> dict[str, Any]:
        """Store a blob and return its descriptor."""
        digest = digest_of(data)
        self.path(digest).write_bytes(data)
        return {"mediaType": media_type, "digest": digest, "size": len(data), **more}

    def add_image(
        self,
        *tars: bytes,
        tag: str = "latest",
        run: Mapping[str, Any] | None = None,
        compress: Callable[[bytes], bytes] = gzip.compress,
        **config: Any,
    ) -> Digest:
        """Add an image with these layers and return its manifest's digest."""
        diff_ids = [digest_of(tar) for tar in tars]
        settings = {
            "architecture": NATIVE.name,
            "os": "linux",
            "config": dict(run or {}),
            "rootfs": {"type": "layers"},
        } | config
        settings["rootfs"]["diff_ids"] = diff_ids
        manifest = {
            "schemaVersion": 2,
            "mediaType": MEDIA_MANIFEST,
            "config": self.put(json.dumps(settings).encode(), MEDIA_CONFIG),
            "layers": [self.put(compress(tar), MEDIA_LAYER + ("" if compress is plain else "+gzip")) for tar in tars],
        }
        return self.add_document(manifest, tag=tag)

    def add_document(self, document: Mapping[str, Any], *, tag: str) -> Digest:
        """Add a manifest or index under a tag."""
        entry = self.put(json.dumps(document).encode(), document["mediaType"])
        self.entries.append(entry | {"annotations": {"org.opencontainers.image.ref.name": tag}})
        (self.root / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": self.entries}))
        return Digest(entry["digest"])


@dataclass(frozen=True)
class LocalRegistry:
    """Debian's `docker-registry` on loopback."""

    host: str
    folder: Path

    def push(self, source: str, name: str, *flags: str) -> None:
        """Copy an image to the registry. `source` is in skopeo's syntax, such as `oci:DIR:TAG`."""
        command = [
            "skopeo",
            "copy",
            "--quiet",
            "--all",
            "--dest-tls-verify=false",
            *flags,
            source,
            f"docker://{self.host}/{name}",
        ]
        subprocess.run(command, check=True, capture_output=True)


NEEDS_REGISTRY = pytest.mark.skipif(
    any(shutil.which(program) is None for program in ("docker-registry", "skopeo")),
    reason="no docker-registry or skopeo: ./bootstrap setup",
)


@contextmanager
def running_registry(folder: Path, *, settings: Sequence[str] = ()) -> Iterator[LocalRegistry]:
    """Run a private registry on a free port."""
    folder.mkdir(exist_ok=True)
    lines = ["version: 0.1", f"storage: {{filesystem: {{rootdirectory: {folder}}}}}", 'http: {addr: "127.0.0.1:0"}', *settings]
    (folder / "config.yml").write_text("\n".join(lines))
    log = folder / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(["docker-registry", "serve", str(folder / "config.yml")], stdout=output, stderr=output)
    try:
        yield LocalRegistry(_wait_for_address(process, log), folder)
    finally:
        process.terminate()
        process.wait()


def _wait_for_address(process: subprocess.Popen[bytes], log: Path) -> str:
    """Wait for the registry to log its address, and return it."""
    until = time.monotonic() + 60
    while time.monotonic() < until:
        _, found, rest = log.read_text().partition("listening on 127.0.0.1:")
        if found and "\n" in rest:
            return "127.0.0.1:" + "".join(letter for letter in rest[:5] if letter.isdigit())
        assert process.poll() is None, log.read_text()
        time.sleep(0.02)
    raise TimeoutError(log.read_text())


def write_bundle(bundle: ImageBundle, directory: Path) -> None:
    """Write an exported image as a layout in a new directory."""
    for file in bundle.files:
        target = directory / file.name
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(file.data if file.path is None else file.path.read_bytes())
