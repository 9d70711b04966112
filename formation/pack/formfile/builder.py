"""Accumulates parsed directives into a `Formfile`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from formation.core.errors import UsageError
from formation.core.health import HealthCheck
from formation.core.ids import check_label
from formation.core.model.gpu import parse_gpu
from formation.core.spec import DISK_GIB_MAX, MEMORY_MIB_MAX, MEMORY_MIB_MIN, VCPUS_MAX
from formation.pack.formfile.checks import absolute_path, check_limit, one_word, only_word, whole_number
from formation.pack.formfile.directives import ALIASES, REPEATABLE, WANTS, example, meant_directive, unknown_directive
from formation.pack.formfile.healthcheck import read_health
from formation.pack.formfile.lexer import FormfileError, Line, Place, Word
from formation.pack.formfile.model import Copy, Formfile, Install, Run
from formation.pack.formfile.runtime import read_cmd, read_entrypoint, read_env, read_port, read_stop_signal, read_user
from formation.pack.formfile.steps import read_copy, read_install, read_run
from formation.pack.formfile.user import finish_user, read_flag
from formation.pack.formfile.warnings import line_warnings
from formation.pack.manifest import (
    BASE_LENGTH_MAX,
    ENTRYPOINT_COUNT_MAX,
    ENV_COUNT_MAX,
    EXPOSE_COUNT_MAX,
    USER_COUNT_MAX,
    EnvVar,
    ExposedPort,
)
from formation.pack.reference import BaseReference, parse_base

DESCRIPTION_LENGTH_MAX = 1024
# Each step can become a layer during the build. Docker has the same limit.
STEP_COUNT_MAX = 127

BASE_DEFAULT = "debian:bookworm"
VCPUS_DEFAULT = 1
MEMORY_MIB_DEFAULT = 512
DISK_GIB_DEFAULT = 1


@dataclass(slots=True)
class Draft:
    """The directives read so far, with one handler method for each directive."""

    path: str
    seen: dict[str, Word] = field(default_factory=dict)
    meant: set[str] = field(default_factory=set)
    """Directives that appear misspelt. They are not also reported as missing."""
    name: str = ""
    description: str = ""
    base: BaseReference | None = None
    base_place: Place | None = None
    steps: list[Run | Install | Copy] = field(default_factory=list)
    env: dict[EnvVar, Place] = field(default_factory=dict)
    env_parts: list[tuple[str, ...]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    users: dict[str, dict[str, Word]] = field(default_factory=dict)
    numbers: dict[str, int] = field(default_factory=dict)
    gpus: Mapping[str, int] = field(default_factory=dict)
    workdir: str = "/"
    expose: dict[ExposedPort, Place] = field(default_factory=dict)
    entrypoint: tuple[str, ...] = ()
    cmd: tuple[str, ...] = ()
    stop_signal: int = 0
    health: HealthCheck | None = None

    def add(self, line: Line) -> None:
        """Add a directive. After a FormfileError, further lines can still be added."""
        written = line.directive.text
        directive = ALIASES.get(written, written)
        handler = _HANDLERS.get(directive)
        if handler is None:
            self.meant.add(meant_directive(written))
            raise unknown_directive(line.directive)
        first = self.seen.setdefault(directive, line.directive)
        if directive not in REPEATABLE and first is not line.directive:
            also = f" (as {first.text})" if first.text != written else ""
            raise line.directive.place.error(
                f"expected {written} at most once; line {first.place.line} has it already{also}",
                hint="remove one of the two",
            )
        if not line.rest:
            raise line.rest_place.error(f"expected {WANTS[directive]} after {written}", hint=example(directive))
        handler(self, line)
        self.warnings += line_warnings(line)

    def missing(self) -> list[FormfileError]:
        """Return the errors that can be detected only after the whole file is read."""
        errors = []
        if "NAME" not in self.seen and "NAME" not in self.meant:
            start = Place(path=self.path, line=1, column=1)
            errors.append(start.error("expected a NAME directive, found none", hint=example("NAME")))
        if self.base is not None and self.base.kind in ("scratch", "busybox"):
            errors += [
                step.place.error(f"expected no INSTALL: {self.base} has no packages", hint="write FROM debian:bookworm above")
                for step in self.steps
                if isinstance(step, Install)
            ]
        names = {*self.users, "root"}
        for variable, place in self.env.items():
            kind, _, name = variable.scope.partition(":")
            if kind == "user" and name not in names:
                errors.append(place.error(f"expected a USER named {name!r} for this scope", hint=f"add: USER username:{name}"))
            if kind == "service" and self.name and name != self.name:
                errors.append(
                    place.error(
                        f"expected service:{self.name}, the only service of this image", hint="the service has the image's NAME"
                    )
                )
        return errors

    def finish(self) -> Formfile:
        """Return the Formfile. Call this only if there were no errors."""
        if self.base is None or self.base_place is None:
            self.base, self.base_place = parse_base(BASE_DEFAULT), Place(path=self.path, line=1, column=1)
            self.warnings.append(f"{self.path} has no FROM, so the image is built on {BASE_DEFAULT}")
        return Formfile(
            path=self.path,
            name=self.name,
            description=self.description,
            base=str(self.base)[:BASE_LENGTH_MAX],
            base_reference=self.base,
            base_place=self.base_place,
            steps=tuple(self.steps),
            env=tuple(self.env),
            env_places=tuple(self.env.values()),
            env_parts=tuple(self.env_parts),
            warnings=tuple(self.warnings),
            users=tuple(finish_user(self.name, values) for values in self.users.values()),
            disable_root=any(read_flag(values.get("disable_root"), default=False) for values in self.users.values()),
            vcpus=self.numbers.get("VCPU", VCPUS_DEFAULT),
            memory_mib=self.numbers.get("MEMORY", MEMORY_MIB_DEFAULT),
            disk_gib=self.numbers.get("DISK", DISK_GIB_DEFAULT),
            gpus=self.gpus,
            workdir=self.workdir,
            expose=tuple(self.expose),
            entrypoint=self.entrypoint,
            cmd=self.cmd,
            stop_signal=self.stop_signal,
            health=self.health,
        )

    def _on_name(self, line: Line) -> None:
        word = one_word(line)
        try:
            self.name = check_label(word.text, what="NAME")
        except UsageError as exc:
            raise word.place.error(f"expected a name, found {word.text[:80]!r}", hint=exc.hint) from exc

    def _on_description(self, line: Line) -> None:
        if len(line.rest) > DESCRIPTION_LENGTH_MAX:
            raise line.rest_place.error(
                f"expected at most {DESCRIPTION_LENGTH_MAX} characters", hint="put the long text into a file"
            )
        self.description = line.rest

    def _on_from(self, line: Line) -> None:
        word = one_word(line)
        try:
            self.base, self.base_place = parse_base(word.text), word.place
        except UsageError as exc:
            raise word.place.error(exc.message, hint=exc.hint) from exc

    def _on_run(self, line: Line) -> None:
        self._add_step(line, read_run(line, tuple((v.key, v.value) for v in self.env if v.scope == "system")))

    def _on_install(self, line: Line) -> None:
        self._add_step(line, read_install(line))

    def _on_copy(self, line: Line) -> None:
        self._add_step(line, read_copy(line, workdir=self.workdir if "WORKDIR" in self.seen else None))

    def _add_step(self, line: Line, step: Run | Install | Copy) -> None:
        if len(self.steps) >= STEP_COUNT_MAX:
            raise line.directive.place.error(
                f"expected at most {STEP_COUNT_MAX} of RUN, INSTALL and COPY",
                hint="join commands with &&, or COPY a whole directory",
            )
        self.steps.append(step)

    def _on_env(self, line: Line) -> None:
        variable, place, parts = read_env(line)
        for other, where in self.env.items():
            if (other.scope, other.key) == (variable.scope, variable.key):
                raise place.error(
                    f"expected {variable.key} once in scope {variable.scope}; line {where.line} has it already",
                    hint="remove one of the two",
                )
        check_limit(place, "ENV", len(self.env), ENV_COUNT_MAX)
        self.env[variable] = place
        self.env_parts.append(parts)

    def _on_user(self, line: Line) -> None:
        values = read_user(line)
        username = values["username"]
        if username.text in self.users:
            first = self.users[username.text]["username"].place.line
            raise username.place.error(
                f"expected {username.text} once; line {first} has it already", hint="put all fields on one line"
            )
        check_limit(line.directive.place, "USER", len(self.users), USER_COUNT_MAX)
        # The password is hashed in `finish`, because the salt depends on the image's name.
        self.users[username.text] = values

    def _on_vcpu(self, line: Line) -> None:
        self.numbers["VCPU"] = whole_number(line, 1, VCPUS_MAX, "vCPUs")

    def _on_memory(self, line: Line) -> None:
        self.numbers["MEMORY"] = whole_number(line, MEMORY_MIB_MIN, MEMORY_MIB_MAX, "MiB")

    def _on_disk(self, line: Line) -> None:
        self.numbers["DISK"] = whole_number(line, 1, DISK_GIB_MAX, "GiB")

    def _on_gpu(self, line: Line) -> None:
        word = one_word(line)
        try:
            self.gpus = dict([parse_gpu(word.text)])
        except UsageError as exc:
            raise word.place.error(exc.message, hint=example("GPU")) from exc

    def _on_workdir(self, line: Line) -> None:
        self.workdir = absolute_path(only_word(line.quoted_words(), line), "WORKDIR")

    def _on_expose(self, line: Line) -> None:
        for word in line.words():
            port = read_port(word)
            if port in self.expose:
                raise word.place.error(
                    f"expected each port once; line {self.expose[port].line} has {port[0]}/{port[1]} already",
                    hint="remove one of the two",
                )
            check_limit(word.place, "EXPOSE", len(self.expose), EXPOSE_COUNT_MAX)
            self.expose[port] = word.place

    def _on_entrypoint(self, line: Line) -> None:
        self.entrypoint = read_entrypoint(line)
        check_limit(line.rest_place, "ENTRYPOINT", len(self.entrypoint) + len(self.cmd) - 1, ENTRYPOINT_COUNT_MAX)

    def _on_cmd(self, line: Line) -> None:
        self.cmd = read_cmd(line)
        check_limit(line.rest_place, "CMD", len(self.entrypoint) + len(self.cmd) - 1, ENTRYPOINT_COUNT_MAX)

    def _on_stopsignal(self, line: Line) -> None:
        self.stop_signal = read_stop_signal(one_word(line))

    def _on_healthcheck(self, line: Line) -> None:
        self.health = read_health(line)


_HANDLERS: dict[str, Callable[[Draft, Line], None]] = {
    "NAME": Draft._on_name,
    "DESCRIPTION": Draft._on_description,
    "FROM": Draft._on_from,
    "RUN": Draft._on_run,
    "COPY": Draft._on_copy,
    "INSTALL": Draft._on_install,
    "ENV": Draft._on_env,
    "USER": Draft._on_user,
    "VCPU": Draft._on_vcpu,
    "MEMORY": Draft._on_memory,
    "DISK": Draft._on_disk,
    "GPU": Draft._on_gpu,
    "WORKDIR": Draft._on_workdir,
    "EXPOSE": Draft._on_expose,
    "ENTRYPOINT": Draft._on_entrypoint,
    "CMD": Draft._on_cmd,
    "STOPSIGNAL": Draft._on_stopsignal,
    "HEALTHCHECK": Draft._on_healthcheck,
}
assert set(_HANDLERS) == set(WANTS)
