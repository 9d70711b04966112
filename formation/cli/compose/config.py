"""`formation compose config`: print the merged model, in a form that can be loaded again. It needs no node."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from formation.cli.compose.group import verb
from formation.cli.compose.project import Project, Services
from formation.cli.framework.output import to_json, to_yaml
from formation.core.files.os_errors import host_errors

if TYPE_CHECKING:
    from formation.compose.load.model import Project as Model

_DURATIONS = (
    *("stop_grace_period", "healthcheck.interval", "healthcheck.timeout", "healthcheck.start_period"),
    *("healthcheck.start_interval", "deploy.restart_policy.delay", "deploy.restart_policy.window"),
    *(f"deploy.{config}.{key}" for config in ("update_config", "rollback_config") for key in ("delay", "monitor")),
)
_SIZES = (
    *("mem_limit", "mem_reservation", "memswap_limit", "shm_size"),
    *("deploy.resources.limits.memory", "deploy.resources.reservations.memory"),
)


def _only(option: str, what: str) -> Any:
    return typer.Option(option, help=f"Print only the {what}, one on each line.")


@verb(
    "config",
    examples=("formation compose config", "formation compose config -q", "formation compose config --services"),
    aliases=("convert",),
    has_dry_run=True,
    unsupported={
        "--resolve-image-digests --lock-image-digests": "formation compose images shows the digests that run",
        "--hash": "formation plan shows which services have changed",
        "--variables": "--environment prints the variables that are set, and a warning names each one that is not",
        "--no-interpolate --no-normalize --no-path-resolution --no-env-resolution --no-consistency --models": (
            "omit it, or use docker compose config, which needs no engine"
        ),
    },
)
def print_config(
    project: Project,
    services: Services = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Only validate the files.")] = False,
    format_: Annotated[Literal["yaml", "json"], typer.Option("--format", help="Output format.")] = "yaml",
    path: Annotated[Path | None, typer.Option("--output", "-o", metavar="FILE", help="Write to this file.")] = None,
    only_services: Annotated[bool, _only("--services", "services")] = False,
    volumes: Annotated[bool, _only("--volumes", "volumes")] = False,
    networks: Annotated[bool, _only("--networks", "networks")] = False,
    profiles: Annotated[bool, _only("--profiles", "profiles")] = False,
    images: Annotated[bool, _only("--images", "images")] = False,
    environment: Annotated[bool, _only("--environment", "variables for interpolation")] = False,
) -> None:
    """Print the merged Compose file.

    Checks the files as Docker Compose does. formation plan --check also tells whether the app can be deployed.
    """
    from formation.compose.load.model import ComposeError
    from formation.compose.mapping.key_check import Findings, check_keys

    out, model = project.cli.out, project.model(services or ())
    check_keys(model.model, model.inactive_services, findings := Findings())
    if errors := [each for each in findings.errors if each.message.startswith("unknown key")]:
        raise ComposeError(errors)
    for each in model.warnings:
        out.warn(f"{each.location}: {each.message}")
    shown = canonical(model)
    everything = (*model.section("services").values(), *model.inactive_services.values())
    lists = (
        (only_services, list(shown["services"])),
        (volumes, list(shown.get("volumes", ()))),
        (networks, list(shown.get("networks", ()))),
        (profiles, sorted({name for each in everything for name in each.value_at("profiles", default=())})),
        (images, [each.get("image") or f"{model.name}-{name}" for name, each in shown["services"].items()]),
        (environment, [f"{name}={value}" for name, value in sorted(model.environment.items())]),
    )
    lines = next((lines for is_wanted, lines in lists if is_wanted), None)
    if lines is None:
        lines = [(to_json if format_ == "json" else to_yaml)(shown).replace("$", "$$")]
    if path is None:
        for line in () if quiet else lines:
            out.line(line)
        return
    with host_errors(f"cannot write {path}", hint="name another file"):
        path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def canonical(model: Model) -> dict[str, Any]:
    """Return the model as Docker Compose prints it: with the resources that are used, under their full names."""
    plain = model.model.plain()
    services = {name: _service(plain["services"][name]) for name in sorted(plain["services"])}
    shown = {"name": model.name, "services": services}
    for section in ("networks", "volumes", "secrets", "configs"):
        items = [item for each in services.values() for part in (each, each.get("build", {})) for item in part.get(section, ())]
        used = {item if isinstance(item, str) else item.get("source") for item in items}
        if resources := {name: _resource(model.name, name, each) for name, each in plain[section].items() if name in used}:
            shown[section] = dict(sorted(resources.items()))
    return shown | {key: value for key, value in plain.items() if key.startswith("x-")}


def _resource(project: str, name: str, given: dict[str, Any]) -> dict[str, Any]:
    # The content of a secret from a variable is not shown.
    kept = {key: value for key, value in given.items() if key != "content" or "environment" not in given}
    return {"name": name if given.get("external") else f"{project}_{name}"} | kept


def _service(service: dict[str, Any]) -> dict[str, Any]:
    for path in (*_DURATIONS, *_SIZES):
        *parents, key = path.split(".")
        holder = service
        for parent in parents:
            holder = holder.get(parent, {})
        if key in holder:
            holder[key] = str(holder[key]) if path in _SIZES else _duration(holder[key])
    for port in service.get("ports", ()):
        port.setdefault("mode", "ingress")
    for mount in service.get("volumes", ()):
        if mount["type"] == "volume":
            mount.setdefault("volume", {})
    if "networks" in service:
        service["networks"] = {name: options or None for name, options in service["networks"].items()}
    if "extra_hosts" in service:
        service["extra_hosts"] = [f"{name}={each}" for name, addresses in service["extra_hosts"].items() for each in addresses]
    return dict(json.loads(json.dumps(service, sort_keys=True)))


def _duration(duration_s: float) -> str:
    minutes, seconds = divmod(duration_s, 60)
    hours, minutes = divmod(int(minutes), 60)
    seconds_text = f"{round(seconds, 3):g}s"
    if hours:
        return f"{hours}h{minutes}m{seconds_text}"
    if minutes:
        return f"{minutes}m{seconds_text}"
    return seconds_text
