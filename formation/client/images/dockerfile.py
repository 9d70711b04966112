"""Builds a Dockerfile on this machine with the user's docker, podman or buildah, and imports the result into the cluster.

The image is uploaded as one file per layer, so the node receives only the layers that it lacks.
"""

from __future__ import annotations

import os
import re
import secrets
import subprocess
import tarfile
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, TYPE_CHECKING

from formation.api.images import FoundImage
from formation.client.connections import CURRENT_TRACKER
from formation.client.images.builders import Builder, Feature, find_builder
from formation.client.images.command import BuildFiles, build_command, check_build, save_command, with_docker_hub
from formation.client.images.context import (
    find_docker_ignore_file,
    find_dockerfile,
    has_here_document,
    is_dockerfile,
    read_build_file,
)
from formation.client.images.names import label_from
from formation.client.images.operations import build_formfile, import_layout
from formation.client.images.session import ImageSession, OnLine, ProgressLine, ignore_line
from formation.client.images.source import source_digest, source_salt
from formation.client.images.stopping import STOP_TIMEOUT_S, cleaning_up_on_signals, stop_process
from formation.core.errors import FormationError, HostError, NotFoundError, UsageError
from formation.core.files.safe_tar import Unpacker
from formation.core.files.user_file import read_user_text
from formation.core.ids import check_label
from formation.core.linux.architecture import AMD64
from formation.core.model.images.builds import source_of
from formation.core.units import KIB, MIB

if TYPE_CHECKING:
    from formation.compose.definition import Build

# Longer lines are split.
_LINE_SIZE_MAX_BYTES = 8 * KIB
# The last lines of a builder's output that an error quotes.
_QUOTED_LINE_COUNT = 10


def build_image(session: ImageSession, build: Build, *, name: str = "", on_line: OnLine = ignore_line) -> FoundImage:
    """Build a Dockerfile as `build_dockerfile` does, or have the node build the file if it is a Formfile.

    Args:
      name: by default the Formfile's NAME, or the name of the context.
    """
    path = _local_dockerfile(build)
    if path is None or is_dockerfile(path):
        return build_dockerfile(session, build, name=name or label_from(Path(build.context).name), on_line=on_line)
    if build.args or build.target or build.secrets or build.additional_contexts:
        raise UsageError(f"{path} is a Formfile, which has no build arguments, stages or secrets", hint="omit them")
    context = Path(build.context).resolve()
    if not (real := path.resolve()).is_relative_to(context):
        raise UsageError(f"{path} is outside the build context {context}", hint="copy it into that directory")
    return build_formfile(session, context, name=name, formfile=real.relative_to(context).as_posix(), on_line=on_line)


def build_dockerfile(session: ImageSession, build: Build, *, name: str, on_line: OnLine = ignore_line) -> FoundImage:
    """Build an image for the architecture that suits the session best, import it as `name`, and return it as `pull_image` does.

    Raises:
      HostError: no builder works, or the disk is full.
      FormationError: the build failed, and the message has its last output. Or the import failed.
    """
    check_label(name, what="image name")
    # This also fails now, and not after a build of several minutes, if the node is unreachable.
    architecture, source = session.choice().architectures[0], ""
    check_build(build)
    _local_dockerfile(build)
    with suppress(NotFoundError, UsageError):
        source = source_of(source_digest("", build, salt=source_salt(session.find_signer().key)))
    with built_layout(build, builder=session.builder, platform=f"linux/{architecture}", on_line=on_line) as layout:
        return import_layout(session.only(architecture), layout, name=name, source=source, on_line=on_line)


@contextmanager
def built_layout(
    build: Build, *, builder: str = "", platform: str = AMD64.platform, on_line: OnLine = ignore_line
) -> Iterator[Path]:
    """Build an image, and yield a temporary directory that holds it. Raises like `build_dockerfile`."""
    from formation.core.config import load_settings

    check_build(build)
    dockerfile = _local_dockerfile(build)
    text = read_build_file(dockerfile) if dockerfile else build.dockerfile_inline
    used: dict[Feature, object] = {
        "here-documents": has_here_document(text),
        "build secrets": build.secrets,
        "additional contexts": build.additional_contexts,
    }
    features = frozenset(feature for feature, is_used in used.items() if is_used)
    found = find_builder(builder or load_settings({}, is_client=True)["client.builder"].value, features)
    on_line(ProgressLine("builder", str(found)))
    # /tmp is often in memory, and an image may have gigabytes.
    with cleaning_up_on_signals(), _private_directory(os.environ.get("TMPDIR") or "/var/tmp") as work:  # noqa: S108
        try:
            _build(found, build, dockerfile, work, platform, on_line)
        except (OSError, tarfile.TarError) as exc:
            raise HostError(
                f"cannot save the image in {work.parent}: {exc}", hint="free some space there, or set TMPDIR"
            ) from exc
        yield work / "image"


def _local_dockerfile(build: Build) -> Path | None:
    if not isinstance(build.context, Path):
        return None
    if not build.context.is_dir():
        raise NotFoundError(f"the build context {build.context} is not a directory", hint="check its path")
    return None if build.dockerfile_inline else find_dockerfile(build.context, build.dockerfile)


def _build(builder: Builder, build: Build, dockerfile: Path | None, work: Path, platform: str, on_line: OnLine) -> None:
    """Leave the unpacked image in `work/image`."""
    if build.dockerfile_inline:
        dockerfile = work / "Dockerfile"
        dockerfile.write_text(build.dockerfile_inline, encoding="utf-8")
    environ = dict(os.environ) if builder.is_docker else _with_registries(os.environ, work)
    with ExitStack() as stack:
        files = BuildFiles(
            dockerfile=str(dockerfile or build.dockerfile),
            ignore_file=find_docker_ignore_file(build.context, dockerfile) if isinstance(build.context, Path) else None,
            secrets=stack.enter_context(_secret_files(build.secrets)),
            tag=f"localhost/formation-build:{secrets.token_hex(8)}",
            id_file=work / "id",
        )
        if builder.is_docker:
            stack.callback(_remove_tag, builder, files.tag)
        _run(
            builder, *build_command(builder, build, files, environ, platform), what="build", platform=platform, on_line=on_line
        )
        image = files.tag if builder.is_docker else read_user_text(files.id_file, size_max_bytes=KIB, hint="build again")
        with (work / "image.tar").open("wb") as archive:
            command = save_command(builder, image.strip().removeprefix("sha256:"))
            _run(builder, command, environ, what="save", platform=platform, on_line=on_line, stdout=archive)
    (work / "image").mkdir()
    unpacker = Unpacker(work / "image", what=f"the image from {builder}")
    with tarfile.open(work / "image.tar", "r:") as members:
        for member in members:
            unpacker.write(members, member)
    (work / "image.tar").unlink()


def _with_registries(environ: Mapping[str, str], work: Path) -> dict[str, str]:
    """Return an environment in which podman and buildah look for short image names on Docker Hub."""
    paths = (
        environ.get("CONTAINERS_REGISTRIES_CONF") or environ.get("REGISTRIES_CONFIG_PATH", ""),
        os.path.expanduser("~/.config/containers/registries.conf"),
        "/etc/containers/registries.conf",
    )
    path = next(filter(os.path.isfile, paths), None)
    text = read_user_text(Path(path), size_max_bytes=MIB, hint="see containers-registries.conf(5)") if path else ""
    if (changed := with_docker_hub(text)) == text:
        return dict(environ)
    (work / "registries.conf").write_text(changed, encoding="utf-8")
    return {**environ, "CONTAINERS_REGISTRIES_CONF": str(work / "registries.conf")}


@contextmanager
def _secret_files(values: Mapping[str, bytes]) -> Iterator[dict[str, Path]]:
    if not values:
        yield {}
        return
    with _private_directory("/dev/shm") as directory:  # noqa: S108 - memory, so that no secret reaches a disk
        for name, value in values.items():
            (directory / name).write_bytes(value)
        yield {name: directory / name for name in values}


@contextmanager
def _private_directory(parent: str) -> Iterator[Path]:
    with TemporaryDirectory(prefix="formation-", dir=parent if os.access(parent, os.W_OK) else None) as directory:
        yield Path(directory).absolute()


def _remove_tag(builder: Builder, tag: str) -> None:
    """The layers stay, because they are the legacy builder's cache."""
    with suppress(OSError, subprocess.TimeoutExpired):
        command = [builder.path, "rmi", "--no-prune", tag]
        subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=STOP_TIMEOUT_S, check=False)


def _run(
    builder: Builder,
    command: Sequence[str],
    env: Mapping[str, str],
    *,
    what: str,
    platform: str,
    on_line: OnLine,
    stdout: IO[bytes] | None = None,
) -> None:
    """Run the builder and report its output. Any exception, such as KeyboardInterrupt, stops it."""
    last: deque[str] = deque(maxlen=_QUOTED_LINE_COUNT)
    streams = (subprocess.PIPE, subprocess.STDOUT) if stdout is None else (stdout, subprocess.PIPE)
    try:
        process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=streams[0], stderr=streams[1])
    except OSError as exc:
        raise UsageError(f"cannot start {builder}: {exc.strerror}", hint="check the size of the build arguments") from exc
    output = process.stdout or process.stderr
    assert output is not None
    try:
        if (tracker := CURRENT_TRACKER.get()) is not None:
            tracker.add(_Cancellable(process))
        while data := output.readline(_LINE_SIZE_MAX_BYTES):
            # Of a progress bar that redraws itself, only the last state counts.
            if line := data.decode(errors="replace").rstrip().rpartition("\r")[2]:
                last.append(line)
                on_line(ProgressLine("log", line))
        process.wait()
    finally:
        stop_process(process)
        output.close()
    if process.returncode:
        raise FormationError(
            "\n".join((f"{builder} failed to {what} the image (exit status {process.returncode}):", *last)),
            hint=_failure_hint(builder, "\n".join(last), platform),
        )


def _failure_hint(builder: Builder, output: str, platform: str) -> str:
    if "exec format error" in output.lower():
        return f"this machine cannot run programs for {platform}: install qemu-user-static, or build on a machine that can"
    if re.search("no matching manifest|no match for platform|no image found in (manifest list|image index)", output):
        return f"a base image is not available for {platform}: choose another one, or another platform"
    if not builder.is_docker and any(word in output for word in ("crun", "runc", "cgroup", "netavark", "slirp4netns")):
        return f"if {builder.kind} cannot start containers on this machine, set BUILDAH_ISOLATION=chroot"
    return "fix the step that failed; client.builder selects another builder"


class _Cancellable:
    """Lets the async client end a builder as it ends a connection."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def shutdown(self, _: int, /) -> None:
        # The caller is an event loop, which must not wait.
        threading.Thread(target=stop_process, args=(self._process,)).start()
