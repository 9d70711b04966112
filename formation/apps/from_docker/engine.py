"""An adapter for the user's `docker` client, which knows their contexts. Nothing here needs more than the group `docker`."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import tarfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, TypeVar

import msgspec

from formation.apps.from_docker.objects import Container, Image, Inventory, Network, Volume
from formation.core.errors import FormationError, HostError
from formation.core.files.mounts import mount_points_from
from formation.core.linux.packages import find_program

T = TypeVar("T")

# `stop` waits for a service's grace period, and `system df` walks all volumes.
COMMAND_TIMEOUT_S = 1800.0
# A client that has closed its output is about to exit.
_EXIT_TIMEOUT_S = 2.0
_CAUSE_LENGTH_MAX = 300
_PREFIXES = ("", "k", "M", "G", "T", "P")
_SIZE = re.compile(r"^(\S+) (\d+(?:\.\d+)?(?:e\+\d\d)?)([kMGTP]?)B$", re.MULTILINE)
MOUNT_POINT = "/volume"
_EMPTY_ARCHIVE = bytes(2 * tarfile.BLOCKSIZE)
_HINT = "check that `docker ps` works for this user"


class Docker:
    """The engine that `docker` uses. Its methods raise `HostError`."""

    def __init__(self) -> None:
        if not (path := find_program("docker")):
            raise HostError("cannot use Docker: docker is not installed", hint="run this on the machine that has Docker")
        self._path = path

    def inventory(self, project: str) -> Inventory:
        """Read the containers, volumes and networks."""
        containers = self.containers()
        own = tuple(each for each in containers if each.project == project)
        others = tuple(each for each in containers if each.project != project)
        return Inventory(
            project=project,
            containers=own,
            others=others,
            volumes={each.name: each for each in self._list("volume", list[Volume])},
            sizes_bytes=self._volume_sizes(),
            networks={each.name: each for each in self._list("network", list[Network])},
        )

    def containers(self) -> list[Container]:
        """Read all containers."""
        return sorted(self._list("container", list[Container], "--all"), key=lambda each: each.name)

    def volume_names(self) -> set[str]:
        """Return the names of all volumes."""
        return set(self.run("volume", "ls", "--quiet").decode(errors="replace").split())

    def volume_directory(self) -> Path | None:
        """Return a directory on the file system of the engine's volumes; None unless that is known to be on this machine."""
        with suppress(HostError):
            output = os.fsdecode(self.run("info", "--format={{.Name}} {{.DockerRootDir}}"))
            host, _, root = output.strip().partition(" ")
            if host == socket.gethostname() and os.path.isabs(root):
                volumes = Path(root, "volumes")
                # Only root can see into the engine's directory.
                return volumes if os.path.isdir(volumes) or mount_points_from(volumes) else Path(root)
        return None

    def image(self, reference: str) -> Image | None:
        """Return the image with this id or tag, if Docker has it."""
        return next(iter(self._inspect("image", [reference], list[Image])), None)

    @contextmanager
    def volume_archive(self, name: str, subpath: str, *, reader: str) -> Iterator[IO[bytes]]:
        """Yield a volume's files as a tar archive.

        They are read through a container without files that never runs, because a service's own would add its inner mounts.

        Args:
          reader: the name of that container and its image. A killed command may have left them.
        """
        with (
            self.mounted(reader, "type=volume", f"source={name}", "readonly", "volume-nocopy"),
            self.stream("cp", f"{reader}:{MOUNT_POINT}/{subpath}/.", "-") as archive,
        ):
            yield archive

    @contextmanager
    def mounted(self, container: str, *options: str) -> Iterator[None]:
        """Provide a container of an `empty_image` that never runs, and has a mount with these options at `MOUNT_POINT`."""
        with self.empty_image(container):
            mount = mount_flag(*options, f"target={MOUNT_POINT}")
            self.run("create", f"--name={container}", "--network=none", "--pull=never", mount, container, "none")
            yield

    @contextmanager
    def empty_image(self, name: str) -> Iterator[None]:
        """Provide an image without files. A killed command may have left it, and a container of the same name."""
        self.remove_empty(name)
        try:
            self.run("import", "-", name, stdin=_EMPTY_ARCHIVE)
            yield
        finally:
            self.remove_empty(name)

    def run(self, *arguments: str, stdin: bytes = b"", may_miss: bool = False) -> bytes:
        """Run a command, and return its output. With `may_miss`, an object that does not exist is no error."""
        with self._start(arguments, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                output, errors = process.communicate(stdin, COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                raise HostError(f"docker {arguments[0]} did not end in {COMMAND_TIMEOUT_S:.0f} s", hint=_HINT) from None
            finally:
                process.kill()
        if process.returncode and not (may_miss and re.search(rb"(?i)no such (container|image|volume|network)", errors)):
            raise _failure(arguments, errors)
        return output

    @contextmanager
    def stream(self, *arguments: str) -> Iterator[IO[bytes]]:
        """Yield a command's output, which the block reads to its end. Docker's error replaces that of a truncated read."""
        with TemporaryFile() as errors, self._start(arguments, stdin=subprocess.DEVNULL, stderr=errors) as process:
            assert process.stdout is not None
            try:
                yield process.stdout
                process.wait()
            except (FormationError, tarfile.TarError):
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_EXIT_TIMEOUT_S)
                if (process.returncode or 0) <= 0:
                    raise
            finally:
                process.kill()
            if process.returncode:
                errors.seek(0)
                raise _failure(arguments, errors.read())

    @contextmanager
    def feed(self, *arguments: str) -> Iterator[Callable[[bytes], object]]:
        """Yield what writes a command's input. After an error in the block, the command is killed."""
        with (
            TemporaryFile() as errors,
            self._start(arguments, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=errors) as process,
        ):
            assert process.stdin is not None
            try:
                with suppress(BrokenPipeError):
                    yield process.stdin.write
                    process.stdin.close()
                is_complete = process.stdin.closed
                process.wait(COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                raise HostError(f"docker {arguments[0]} did not end in {COMMAND_TIMEOUT_S:.0f} s", hint=_HINT) from None
            finally:
                process.kill()
                with suppress(BrokenPipeError):
                    process.stdin.close()
            if process.returncode or not is_complete:
                errors.seek(0)
                raise _failure(arguments, errors.read())

    def _start(
        self, arguments: Sequence[str], *, stdin: int, stdout: int = subprocess.PIPE, stderr: int | IO[bytes]
    ) -> subprocess.Popen[bytes]:
        try:
            # A second Ctrl-C must not reach the commands that undo a move.
            command = [self._path, *arguments]
            return subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=stderr, start_new_session=True)
        except OSError as exc:
            raise HostError(f"cannot run docker: {exc.strerror}", hint=_HINT) from exc

    def _list(self, kind: str, form: type[list[T]], *flags: str) -> list[T]:
        names = self.run(kind, "ls", "--quiet", *flags).decode(errors="replace").split()
        return self._inspect(kind, names, form) if names else []

    def _inspect(self, kind: str, names: Sequence[str], form: type[list[T]]) -> list[T]:
        try:
            return msgspec.json.decode(self.run(kind, "inspect", "--", *names, may_miss=True), type=form)
        except msgspec.DecodeError as exc:
            hint = "copy the volumes with formation volume import, and run formation up"
            raise HostError(f"cannot read the output of docker {kind} inspect: {exc}", hint=hint) from exc

    def _volume_sizes(self) -> dict[str, int]:
        """This fails if any container's files are damaged, which need not stop a move."""
        with suppress(HostError):
            output = self.run("system", "df", "--verbose", "--format={{range .Volumes}}{{println .Name .Size}}{{end}}")
            found = _SIZE.findall(output.decode(errors="replace"))
            return {name: round(float(number) * 1000 ** _PREFIXES.index(prefix)) for name, number, prefix in found}
        return {}

    def remove_empty(self, name: str) -> None:
        """Remove an `empty_image` and its container."""
        with suppress(HostError):
            self.run("container", "rm", name, may_miss=True)
            self.run("image", "rm", name, may_miss=True)


def mount_flag(*options: str) -> str:
    """Return a `--mount` flag. Its value is a line of CSV, so a path may have commas."""
    return "--mount=" + ",".join('"' + option.replace('"', '""') + '"' for option in options)


def _failure(arguments: Sequence[str], errors: bytes) -> HostError:
    # Compose prints its progress before the cause.
    cause = " ".join(errors.decode(errors="replace").split())[-_CAUSE_LENGTH_MAX:]
    return HostError(f"docker {arguments[0]} failed: {cause or 'it gave no reason'}", hint=_HINT)
