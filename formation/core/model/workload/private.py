"""The parts of a service's configuration that may contain passwords. They travel as the VM's secrets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from formation.core.errors import UsageError
from formation.core.model.guest_path import check_guest_file
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.container import HOOK_COUNT_MAX, Hook
from formation.core.model.workload.host.attached import (
    NAS_OPTION_COUNT_MAX,
    NAS_OPTION_SIZE_MAX_BYTES,
)

# With the spec's variables, these fit the guest's limits: 2048 variables, in a file of 256 KiB (pack/guest/begin.c, home.c).
VARIABLE_COUNT_MAX = 1500
VARIABLES_SIZE_MAX_BYTES = 224 * 1024
# Linux starts no program with a longer `NAME=value` (MAX_ARG_STRLEN).
VARIABLE_SIZE_MAX_BYTES = 128 * 1024
# Each file is a mount in the guest and stays in its memory.
FILE_COUNT_MAX = 256
FILES_SIZE_MAX_BYTES = 1024 * 1024
WORD_COUNT_MAX = 1024
COMMAND_SIZE_MAX_BYTES = 64 * 1024
# The command must fit one frame of the guest agent.
HEALTH_COMMAND_SIZE_MAX_BYTES = 8 * 1024
# A proxy's own container has about fifty labels. Each list of containers repeats them.
LABELS_SIZE_MAX_BYTES = 256 * 1024
_MODE_MAX = 0o7777
# The next number means "unchanged" to chown.
_ID_MAX = 2**32 - 2


class PrivateFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A file that exists only in the guest's memory."""

    path: str
    content: bytes
    mode: int = 0o444
    uid: int | None = None
    """None: the service's user."""
    gid: int | None = None

    def __repr__(self) -> str:
        """Omit the content."""
        return f"PrivateFile({self.path!r})"


class PrivateConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Each field that is set overrides its counterpart in the VM's spec."""

    env: dict[str, str] = {}
    files: tuple[PrivateFile, ...] = ()
    entrypoint: tuple[str, ...] | None = None
    args: tuple[str, ...] | None = None
    health_command: tuple[str, ...] = ()
    """Replaces the command of the spec's health check, which still provides the timing."""
    post_start: tuple[Hook, ...] | msgspec.UnsetType = msgspec.UNSET
    """Only a container has hooks."""
    pre_stop: tuple[Hook, ...] | msgspec.UnsetType = msgspec.UNSET
    nas_options: dict[str, tuple[str, ...]] | msgspec.UnsetType = msgspec.UNSET
    """The mount options of each `NasVolume`, by its name. Only the app VM gets these."""
    labels: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    """Only the Docker API shows these. The service's guest does not get them."""
    exposed_ports: tuple[tuple[int, str], ...] | msgspec.UnsetType = msgspec.UNSET
    """The ports and transports in `expose`, among which a proxy chooses if the labels name none."""

    def __repr__(self) -> str:
        """Omit the values."""
        return f"PrivateConfig({len(self.env)} variables, {len(self.files)} files)"


def check_private(config: PrivateConfig) -> None:
    """Reject a configuration that no guest could apply.

    Raises:
      UsageError: names the field, variable or path, and never a value.
    """
    _check_variables(config.env)
    _check_files(config.files)
    _check_command((*(config.entrypoint or ()), *(config.args or ())), what="command", size_max_bytes=COMMAND_SIZE_MAX_BYTES)
    _check_command(config.health_command, what="health check", size_max_bytes=HEALTH_COMMAND_SIZE_MAX_BYTES)
    if config.health_command[:1] == ("",):
        raise UsageError("health check: the command is empty", hint="name a program")
    _check_hooks(config.post_start or (), what="post_start")
    _check_hooks(config.pre_stop or (), what="pre_stop")
    _check_nas_options(config.nas_options or {})
    _check_labels(config.labels or {})


def private_process(process: ProcessSpec | None, config: PrivateConfig) -> ProcessSpec | None:
    """Return a VM's overrides with its private entrypoint and arguments in place of the public ones."""
    given = {name: words for name, words in (("entrypoint", config.entrypoint), ("args", config.args)) if words is not None}
    return msgspec.structs.replace(process or ProcessSpec(), **given) if given else process


def _check_labels(labels: Mapping[str, str]) -> None:
    if _size_bytes((*labels, *labels.values()), what="a label") > LABELS_SIZE_MAX_BYTES:
        raise UsageError(f"labels: more than {LABELS_SIZE_MAX_BYTES // 1024} KiB", hint="put large settings into a file")


def _check_nas_options(by_volume: Mapping[str, tuple[str, ...]]) -> None:
    for name, options in by_volume.items():
        what = f"volume {name[:60]}: `o`"
        sizes_bytes = [_size_bytes([each], what=what) for each in options]
        if len(options) > NAS_OPTION_COUNT_MAX or max(sizes_bytes, default=0) > NAS_OPTION_SIZE_MAX_BYTES:
            limits = f"more than {NAS_OPTION_COUNT_MAX} options, or one of {NAS_OPTION_SIZE_MAX_BYTES} bytes or more"
            raise UsageError(f"{what} has {limits}", hint="shorten it")


def _check_hooks(hooks: tuple[Hook, ...], *, what: str) -> None:
    if len(hooks) > HOOK_COUNT_MAX:
        raise UsageError(f"{what}: more than {HOOK_COUNT_MAX} hooks", hint="put the commands into one script")
    for hook in hooks:
        if not any(hook.command[:1]):
            raise UsageError(f"{what}: the command is empty", hint="name a program")
        _check_variables(hook.env)
        words = (*hook.command, hook.user, hook.workdir, *hook.env, *hook.env.values())
        _check_command(words, what=what, size_max_bytes=HEALTH_COMMAND_SIZE_MAX_BYTES)


def _check_variables(env: Mapping[str, str]) -> None:
    hint = "put large settings into a file"
    total_bytes = 0
    for name, value in env.items():
        # The text after a `=` may be a value.
        what = f"environment: {name.partition('=')[0][:60]!r}"
        if not name or "=" in name:
            raise UsageError(f"{what} is not a valid variable name", hint="a name is not empty and has no =")
        size_bytes = _size_bytes((name, value), what=what)
        if size_bytes > VARIABLE_SIZE_MAX_BYTES:
            raise UsageError(f"{what} is larger than {VARIABLE_SIZE_MAX_BYTES // 1024} KiB", hint=hint)
        total_bytes += size_bytes
    if len(env) > VARIABLE_COUNT_MAX or total_bytes > VARIABLES_SIZE_MAX_BYTES:
        raise UsageError(
            f"environment: more than {VARIABLE_COUNT_MAX} variables or {VARIABLES_SIZE_MAX_BYTES // 1024} KiB", hint=hint
        )


def _check_files(files: tuple[PrivateFile, ...]) -> None:
    if len(files) > FILE_COUNT_MAX or sum(len(file.content) for file in files) > FILES_SIZE_MAX_BYTES:
        raise UsageError(
            f"secrets and configs: more than {FILE_COUNT_MAX} files or {FILES_SIZE_MAX_BYTES // 1024} KiB",
            hint="put large files into the image or a volume",
        )
    paths: set[str] = set()
    for file in files:
        check_guest_file(file.path, what="file")
        if file.path in paths:
            raise UsageError(f"two files have the path {file.path[:80]!r}", hint="give each file its own path")
        paths.add(file.path)
        if not 0 <= file.mode <= _MODE_MAX or not all(0 <= (number or 0) <= _ID_MAX for number in (file.uid, file.gid)):
            raise UsageError(
                f"file {file.path[:80]!r}: the mode, uid or gid is out of range", hint="write the mode in octal, such as 0440"
            )


def _check_command(words: tuple[str, ...], *, what: str, size_max_bytes: int) -> None:
    if len(words) > WORD_COUNT_MAX or _size_bytes(words, what=what) > size_max_bytes:
        raise UsageError(
            f"{what}: more than {WORD_COUNT_MAX} arguments or {size_max_bytes // 1024} KiB",
            hint="put a long script into a file and run that",
        )


def _size_bytes(texts: Iterable[str], *, what: str) -> int:
    """Return the size of texts as NUL-terminated strings."""
    size_bytes = 0
    for text in texts:
        try:
            size_bytes += len(text.encode()) + 1
        except UnicodeEncodeError:
            # The cause holds the text.
            raise UsageError(f"{what} is not valid UTF-8", hint="check the encoding of the file or terminal") from None
        if "\0" in text:
            raise UsageError(f"{what} contains a NUL character", hint="remove it")
    return size_bytes
