"""Plans a build: an image's config and the files of its COPY steps, computed deterministically.

Owners are fixed, and only the executable bit of a source file's mode is kept.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import msgspec

from formation.core.codec import encode
from formation.core.errors import UsageError
from formation.core.ids import Digest, digest_of
from formation.core.units import MIB, format_size
from formation.pack.base.users import ACCOUNT_TABLES, account_entries
from formation.pack.builder.cache_keys import Step, step_text, step_values
from formation.pack.builder.links import follow_links
from formation.pack.formfile.lexer import Place
from formation.pack.formfile.model import Copy, Formfile
from formation.pack.fs.cpio import CpioEntry, directory, regular_file, symbolic_link, with_parents
from formation.pack.fs.disk_file import Content
from formation.pack.fs.runtime_files import MOUNT_POINTS, directory_entries
from formation.pack.manifest import (
    BLOB_SIZE_MAX_BYTES,
    BUSYBOX,
    EXPOSE_COUNT_MAX,
    EnvVar,
    HistoryStep,
    ImageConfig,
    UserAccount,
)
from formation.pack.oci.runtime_config import RunDefaults
from formation.pack.reference import BaseReference
from formation.pack.service_options import ServiceOptions, options_of, split_command, with_options

# Increment this when the same input should give different output.
PLAN_VERSION = 3
# A COPY makes one layer. Its files may be incompressible, and the layer's metadata needs space too.
COPY_SIZE_MAX_BYTES = BLOB_SIZE_MAX_BYTES - 96 * MIB
# The size limit of an image's passwd, group or shadow file.
_TABLE_SIZE_MAX_BYTES = 1 * MIB
BUSYBOX_DIRECTORIES = (
    *MOUNT_POINTS,
    *("bin", "home", "mnt", "root", "sbin", "usr", "usr/bin", "usr/local", "usr/local/bin", "usr/sbin", "var", "var/log"),
)
BASES = (BUSYBOX, "scratch")


@dataclass(frozen=True, slots=True, kw_only=True)
class ContextFile(Content):
    """A file, directory or symbolic link in the build context. `path` is relative and normalised."""

    path: str
    kind: str
    """`file`, `directory` or `link`."""
    executable: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class BuildPlan:
    """The inputs of a build, derived from its Formfile."""

    config: ImageConfig
    """The config without `built_from` and without values from the base or the steps."""
    base: BaseReference
    base_place: Place
    steps: tuple[Step, ...]
    env_parts: tuple[tuple[str, ...], ...]
    """See `Formfile`. `expand_environment` computes the final values."""
    env_places: tuple[Place, ...]
    warnings: tuple[str, ...]

    @property
    def is_plain(self) -> bool:
        """Whether the image only copies root-owned files onto busybox or scratch."""
        are_plain = all(isinstance(s, Copy) and (s.owner, s.group) == ("root", "root") for s in self.steps)
        return self.base.kind in BASES and are_plain


def plan_build(formfile: Formfile, *, name: str | None = None) -> BuildPlan:
    """Plan the build of a Formfile. `name` overrides its NAME."""
    config = ImageConfig(
        name=name or formfile.name,
        description=formfile.description,
        vcpus=formfile.vcpus,
        memory_mib=formfile.memory_mib,
        disk_gib=formfile.disk_gib,
        gpus=dict(formfile.gpus),
        entrypoint=(*formfile.entrypoint, *formfile.cmd),
        workdir=formfile.workdir,
        env=formfile.env,
        users=formfile.users,
        expose=formfile.expose,
        disable_root=formfile.disable_root,
        health=formfile.health,
        base=formfile.base,
        history=tuple(HistoryStep(step_text(step), 0) for step in formfile.steps),
    )
    config = with_options(config, ServiceOptions(cmd_count=len(formfile.cmd), stop_signal=formfile.stop_signal))
    return BuildPlan(
        config=config,
        base=formfile.base_reference,
        base_place=formfile.base_place,
        steps=formfile.steps,
        env_parts=formfile.env_parts,
        env_places=formfile.env_places,
        warnings=formfile.warnings,
    )


def inherit_from_base(
    config: ImageConfig,
    defaults: RunDefaults,
    *,
    users: Sequence[UserAccount] = (),
    service_env: Sequence[tuple[str, str]] = (),
) -> ImageConfig:
    """Return `config` with the base's settings wherever the Formfile has none.

    `defaults`, `users` and `service_env` are the fields of `Base`.
    """
    own = {(variable.scope, variable.key) for variable in config.env}
    service = f"service:{config.name}"
    offered = [("system", key, value) for key, value in defaults.env] + [(service, key, value) for key, value in service_env]
    inherited = tuple(EnvVar(scope, key, value) for scope, key, value in offered if (scope, key) not in own)
    names = {user.name for user in config.users}
    command, options = _inherit_service(config, defaults)
    kept_ports = tuple(dict.fromkeys((*config.expose, *defaults.expose)))[:EXPOSE_COUNT_MAX]
    merged = msgspec.structs.replace(
        config,
        entrypoint=command,
        workdir=config.workdir if config.workdir != "/" else defaults.workdir,
        env=(*inherited, *config.env),
        users=(*(user for user in users if user.name not in names), *config.users),
        expose=tuple(port for port in dict.fromkeys((*defaults.expose, *config.expose)) if port in kept_ports),
        health=config.health or defaults.health,
        user=config.user or defaults.user,
    )
    return with_options(merged, options)


def _inherit_service(config: ImageConfig, defaults: RunDefaults) -> tuple[tuple[str, ...], ServiceOptions]:
    """As in a Dockerfile, ENTRYPOINT drops the base's CMD, and CMD alone keeps the base's ENTRYPOINT."""
    own, base = options_of(config), defaults.options
    entrypoint, cmd = split_command(config.entrypoint, own.cmd_count)
    if not entrypoint:
        entrypoint, base_cmd = split_command(defaults.entrypoint, base.cmd_count)
        cmd = cmd or base_cmd
    options = replace(base, cmd_count=len(cmd), stop_signal=own.stop_signal or base.stop_signal)
    return (*entrypoint, *cmd), options


def with_followed_source(copy: Copy, files: Iterable[ContextFile]) -> Copy:
    """Return the COPY with the path that its source's links lead to."""
    links = {file.path: file.data.decode() for file in files if file.kind == "link"}
    return msgspec.structs.replace(copy, source=follow_links(copy.source, links.get)[0])


def _takes(copy: Copy, path: str) -> bool:
    return copy.source in (".", path) or path.startswith(copy.source + "/")


def copy_size_bytes(copy: Copy, files: Iterable[tuple[str, int]]) -> int:
    """Return the total size of the (path, size) files that a COPY uses."""
    return sum(size for path, size in files if _takes(copy, path))


def check_copy_size(copy: Copy, files: Iterable[tuple[str, int]]) -> None:
    """Raise FormfileError if a COPY's files do not fit in one layer."""
    if (size_bytes := copy_size_bytes(copy, files)) > COPY_SIZE_MAX_BYTES:
        raise copy.place.error(
            f"expected at most {format_size(COPY_SIZE_MAX_BYTES)} of files in one COPY, found {format_size(size_bytes)}",
            hint="split the COPY, list unneeded files in .formignore, or put large files in a volume",
        )


def is_one_layer(plan: BuildPlan, files: Sequence[ContextFile]) -> bool:
    """Whether the plan is plain and all of its files fit into one layer."""
    sizes = [(file.path, file.size_bytes) for file in files]
    total_bytes = sum(
        copy_size_bytes(with_followed_source(step, files), sizes) for step in plan.steps if isinstance(step, Copy)
    )
    return plan.is_plain and total_bytes <= COPY_SIZE_MAX_BYTES


def build_layer(plan: BuildPlan, files: Sequence[ContextFile]) -> tuple[CpioEntry, ...]:
    """Return the entries of a plain image's layer, parents first. Empty: the image needs no layer.

    `files` is the used part of the context, sorted by path.

    Raises:
      UsageError: a COPY's source is missing, or a file conflicts with a directory.
    """
    copied: dict[str, CpioEntry] = {}
    base_directories = BUSYBOX_DIRECTORIES if plan.base.kind == BUSYBOX else MOUNT_POINTS
    for copy in plan.steps:
        assert isinstance(copy, Copy), "a plain plan has only COPY steps"
        target = copy.target.strip("/")
        is_directory = stat.S_ISDIR(copied[target].mode) if target in copied else target in base_directories
        placed = msgspec.structs.replace(copy, into_directory=True) if is_directory else copy
        for entry in copied_entries(placed, files, workdir=plan.config.workdir):
            _put(copied, entry, copy)
    tables = {name: _table(copied[f"etc/{name}"]) for name in ACCOUNT_TABLES if f"etc/{name}" in copied}
    made = generated_entries(plan.config, tables, has_mount_points=plan.config.base == BUSYBOX)
    return with_parents({**copied, **{e.name: e for e in made if not _is_there(e, copied)}}.values())


def _table(entry: CpioEntry) -> bytes:
    if entry.size_bytes > _TABLE_SIZE_MAX_BYTES:
        raise UsageError(
            f"/{entry.name} is too large ({format_size(entry.size_bytes)})", hint="check that COPY adds the right file"
        )
    return b"".join(entry.chunks())


def _is_there(entry: CpioEntry, copied: Mapping[str, CpioEntry]) -> bool:
    return stat.S_ISDIR(entry.mode) and entry.name in copied


def plan_digest(plan: BuildPlan, files: Sequence[ContextFile], *, base_digests: Iterable[str]) -> Digest:
    """Return the digest of all build inputs."""
    listed = [[f.path, f.kind, f.executable, f.sha256] for f in files]
    steps = [step_values(step) for step in plan.steps]
    # Earlier versions copied the link itself from the same inputs, and their cached images must not match.
    followed = (with_followed_source(step, files) for step in plan.steps if isinstance(step, Copy))
    steps += [step_values(step) for step in followed if step not in plan.steps]
    return digest_of(encode([PLAN_VERSION, plan.config, steps, listed, list(base_digests)]))


def copied_entries(copy: Copy, files: Sequence[ContextFile], *, workdir: str = "/") -> Iterator[CpioEntry]:
    """Yield the entries of one COPY, or raise UsageError if its source is missing.

    A directory's content goes into the target. A file becomes the target, or goes into it if that is a directory. The working
    directory and its parents count as directories, although they are created after the last step. As in Docker, links in
    the source's path are followed, and links inside a copied directory stay links.
    """
    source = with_followed_source(copy, files).source
    whole = source == "."
    own = None if whole else next((f for f in files if f.path == source), None)
    if (own is None and not whole) or (own is not None and own.kind == "link"):
        raise copy.place.error(
            f"expected {copy.source!r} in the build context, found none",
            hint="paths are relative to the build context; check that .formignore does not exclude this one",
        )
    target = copy.target.strip("/")
    if own is not None and own.kind != "directory":
        name = (
            f"{target}/{copy.source.rpartition('/')[2]}"
            if copy.into_directory or f"{workdir}/".startswith(f"/{target}/") or not target
            else target
        )
        yield _entry(own, name.strip("/"), copy.mode)
        return
    if target:
        yield directory(target)
    prefix = "" if whole else source + "/"
    for file in files:
        if file.path.startswith(prefix):
            yield _entry(file, f"{target}/{file.path[len(prefix) :]}".strip("/"), copy.mode)


def _entry(file: ContextFile, name: str, mode: int | None) -> CpioEntry:
    match file.kind:
        case "directory":
            return directory(name)
        case "link":
            return symbolic_link(name, file.data.decode())
    permissions = mode if mode is not None else 0o755 if file.executable else 0o644
    return replace(regular_file(name, file.data, permissions), on_disk=file.on_disk)


def _put(entries: dict[str, CpioEntry], entry: CpioEntry, copy: Copy) -> None:
    """Add an entry. A later COPY may replace a file, but a file and a directory may not replace each other."""
    parts = entry.name.split("/")
    for depth in range(1, len(parts)):
        above = entries.get("/".join(parts[:depth]))
        if above is not None and not stat.S_ISDIR(above.mode):
            raise _clash(copy, above.name)
        entries.setdefault("/".join(parts[:depth]), directory("/".join(parts[:depth])))
    before = entries.get(entry.name)
    if before is not None and stat.S_ISDIR(before.mode) != stat.S_ISDIR(entry.mode):
        raise _clash(copy, entry.name)
    entries[entry.name] = entry


def _clash(copy: Copy, name: str) -> UsageError:
    return copy.place.error(
        f"expected /{name} to be a file or a directory, not both", hint="end the target with / to copy into a directory"
    )


# ---- what the builder adds


def generated_entries(config: ImageConfig, tables: Mapping[str, bytes], *, has_mount_points: bool) -> Iterator[CpioEntry]:
    """Yield the mount points, the working directory, and the files for USER and ENV.

    `has_mount_points` means that the base already has the mount points. See `account_entries` for `tables`.
    """
    yield from directory_entries(config.workdir, has_mount_points=has_mount_points)
    yield from account_entries(config, tables)


def has_ssh(config: ImageConfig) -> bool:
    """Whether any user can log in by SSH, so that the image needs an SSH server."""
    return any(user.ssh_authorized_keys or user.ssh_password_auth for user in config.users)
