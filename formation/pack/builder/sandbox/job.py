"""The JSON request and response of a build worker. Paths are relative to the build directory."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.units import GIB, MIB
from formation.pack.manifest import ImageConfig


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits of one step. Exceeding any but `log_bytes` fails the step."""

    time_s: float = 3600.0
    """Enough to compile a large program on a slow host."""
    memory_bytes: int = 4 * GIB
    """This limit applies to all processes together. Linking a large program takes 2 GiB."""
    process_count: int = 1024
    """Concurrent processes. A parallel build runs a few per CPU."""
    thread_count: int = 8192
    """This limit applies to all processes together."""
    disk_bytes: int = 16 * GIB
    """Bytes written. A layer is at most 4 GiB, but sources and object files are larger than the result."""
    file_count: int = 1_000_000
    """Files created. The Linux source has 80,000, and a large node_modules 200,000."""
    log_bytes: int = 64 * MIB
    """Further output is discarded, and the step continues."""


DEFAULT_LIMITS = Limits()


class RunCommand(msgspec.Struct, frozen=True, kw_only=True, tag="run"):
    """Run a command in the sandbox."""

    argv: tuple[str, ...]
    env: dict[str, str]
    network: bool = False
    starts_services: bool = True
    """Whether packages may start their services when installed."""


class WriteFiles(msgspec.Struct, frozen=True, kw_only=True, tag="write"):
    """Extract the tar archive on standard input into the image."""

    owner: str = "root"
    group: str = "root"
    single_name: str = ""
    """See `write_archive`."""


class MakeAccounts(msgspec.Struct, frozen=True, kw_only=True, tag="accounts"):
    """Create the Formfile's users and their login files; see `account_entries`."""

    config: ImageConfig
    is_finished: bool
    """If False, only create the users, so that build steps can refer to them."""


class MakeDebian(msgspec.Struct, frozen=True, kw_only=True, tag="debian"):
    """Bootstrap Debian with mmdebstrap from the `lists`, `archives` and `sources.list` in `Job.given`."""

    suite: str
    architecture: str


class UnpackLayer(msgspec.Struct, frozen=True, kw_only=True, tag="unpack"):
    """Extract `layer.erofs` in the job's directory."""


class MergeTrees(msgspec.Struct, frozen=True, kw_only=True, tag="merge"):
    """Merge several trees into one layer on top of the lower ones."""

    trees: tuple[str, ...]
    """Highest first."""


class RemoveTrees(msgspec.Struct, frozen=True, kw_only=True, tag="remove"):
    """Remove directories that the node's own user cannot."""

    folders: tuple[str, ...]


Action = RunCommand | WriteFiles | MakeAccounts | MakeDebian | UnpackLayer | MergeTrees | RemoveTrees


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The work of one build step."""

    folder: str
    """The job's directory. The output tree is `upper` and the output layer is `layer.erofs`."""
    lowers: tuple[str, ...] = ()
    """The trees below this step, highest first."""
    given: str = ""
    """A directory of inputs, which a command sees as /run/formation."""
    action: Action
    limits: Limits = DEFAULT_LIMITS


class Outcome(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The result of a job."""

    status: Annotated[int, msgspec.Meta(ge=-64, le=255)] = 0
    """The command's exit status, or the negated number of the signal that killed it."""
    limit: str = ""
    """A description of the limit that was exceeded, if any."""
    error: str = ""
    """Why the worker itself failed, if it did."""
    code: str = ""
    """The `FormationError.code` of `error`."""
    hint: str = ""
    has_changed: bool = False
    """Whether `upper` contains anything."""
