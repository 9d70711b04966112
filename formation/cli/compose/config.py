"""`formation compose config`: print the merged model, in a form that can be loaded again. It needs no node."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from formation.cli.compose.group import verb
from formation.cli.compose.project import Project, Services
from formation.cli.framework.output import Column, table_lines, to_json, to_yaml
from formation.core.files.os_errors import host_errors

if TYPE_CHECKING:
    from formation.compose.load.model import Node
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
_PORT_KEYS = ("name", "mode", "host_ip", "target", "published", "protocol")
# Docker Compose also leaves texts such as `nginx:1` and `${PORT}` unquoted, and scripts search for those.
_PLAIN = re.compile(r"(?!.*:( |$))[A-Za-z_/$][\w./+@:${}=-]*( [\w./+@:${}=-]+)*", re.ASCII)
_VARIABLE_COLUMNS: tuple[Column[dict[str, Any]], ...] = (
    Column("NAME", lambda row: row["Name"]),
    Column("REQUIRED", lambda row: str(row["Required"]).lower()),
    Column("DEFAULT VALUE", lambda row: row["DefaultValue"] or " "),
    Column("ALTERNATE VALUE", lambda row: row["PresenceValue"] or " "),
)
_Format = Literal["yaml", "json"]


def _only(option: str, what: str) -> Any:
    return typer.Option(option, help=f"Print only the {what}, one on each line.")


@verb(
    "config",
    examples=("formation compose config", "formation compose config -q", "formation compose config --services"),
    aliases=("convert",),
    has_dry_run=True,
    unsupported={
        "--resolve-image-digests --lock-image-digests": "formation compose images shows the digests that run",
        "--no-normalize --no-path-resolution": "omit it, or use docker compose config, which needs no engine",
    },
)
def print_config(
    project: Project,
    services: Services = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Only validate the files.")] = False,
    format_: Annotated[_Format | None, typer.Option("--format", help="Output format. Default: yaml.")] = None,
    path: Annotated[Path | None, typer.Option("--output", "-o", metavar="FILE", help="Write to this file.")] = None,
    only_services: Annotated[bool, _only("--services", "services")] = False,
    volumes: Annotated[bool, _only("--volumes", "volumes")] = False,
    networks: Annotated[bool, _only("--networks", "networks")] = False,
    models: Annotated[bool, _only("--models", "models")] = False,
    profiles: Annotated[bool, _only("--profiles", "profiles")] = False,
    images: Annotated[bool, _only("--images", "images")] = False,
    environment: Annotated[bool, _only("--environment", "variables for interpolation")] = False,
    variables: Annotated[bool, _only("--variables", "variables that the files name")] = False,
    hashed: Annotated[str, typer.Option("--hash", metavar="SERVICE,...|*", help="Print a digest of their settings.")] = "",
    no_interpolate: Annotated[bool, typer.Option("--no-interpolate", help="Leave variables as they are written.")] = False,
    no_env_resolution: Annotated[bool, typer.Option("--no-env-resolution", help="Do not read env_file.")] = False,
    no_consistency: Annotated[bool, typer.Option("--no-consistency", help="Accept incomplete services.")] = False,
) -> None:
    """Print the merged Compose file.

    Checks the files as Docker Compose does. formation plan --check also tells whether the app can be deployed.
    """
    out, is_literal = project.cli.out, no_interpolate or variables
    hashed_names = hashed.split(",") if hashed not in ("", "*") else []
    if is_literal:
        if services:
            flag = "--variables" if variables else "--no-interpolate"
            out.warn(f"service filtering is not applied when {flag} is set")
        # Profiles and the names of files may depend on variables too.
        project, services = project.with_all_profiles(), None
    model = project.model(
        hashed_names or services or (),
        interpolates=not is_literal,
        reads_env_files=not (is_literal or no_env_resolution),
        checks_services=not (is_literal or no_consistency),
        adds_hook_jobs=False,
    )
    _check(project, model)
    shown = canonical(model, has_all_resources=project.has_all_resources or is_literal)
    everything = (*model.section("services").values(), *model.inactive_services.values())
    lists = (
        (only_services, list(shown["services"])),
        (volumes, list(shown.get("volumes", ()))),
        (networks, list(shown.get("networks", ()))),
        (models, [each.value_at("model", default=name) for name, each in _models(model).items()]),
        (profiles, sorted({name for each in everything for name in each.value_at("profiles", default=())})),
        (images, [each.get("image") or f"{model.name}-{name}" for name, each in shown["services"].items()]),
        (environment, [f"{name}={value}" for name, value in sorted(model.environment.items())]),
        (variables, _variable_lines(model, format_) if variables else []),
        (hashed, [f"{name} {_digest(each)}" for name, each in shown["services"].items() if name in (hashed_names or [name])]),
    )
    lines = next((lines for is_wanted, lines in lists if is_wanted), None)
    if lines is None:
        # Docker Compose sorts the sections of a model that it has not interpolated.
        shown = dict(sorted(shown.items())) if is_literal else shown
        text = to_json(shown) if format_ == "json" else to_yaml(shown, plain=_PLAIN)
        lines = [text if is_literal else text.replace("$", "$$")]
    if path is None:
        for line in () if quiet else lines:
            out.line(line)
        return
    with host_errors(f"cannot write {path}", hint="name another file"):
        path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def _check(project: Project, model: Model) -> None:
    from formation.compose.load.model import ComposeError
    from formation.compose.mapping.key_check import Findings, check_keys

    check_keys(model.model, model.inactive_services, findings := Findings())
    if errors := [each for each in findings.errors if each.message.startswith("unknown key")]:
        raise ComposeError(errors)
    for each in model.warnings:
        project.cli.out.warn(f"{each.location}: {each.message}")


def _models(model: Model) -> dict[str, Node]:
    section = model.model.get("models")
    return section.entries if section else {}


def _digest(service: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(service).encode()).hexdigest()


def _variable_lines(model: Model, format_: _Format | None) -> list[str]:
    """Describe the variables that the files name, with Docker Compose's keys and indentation."""
    from formation.compose.load.interpolation import variable_uses

    rows: dict[str, dict[str, Any]] = {}
    for text in _texts(model.model):
        for name, operator, argument in variable_uses(text):
            row = rows.setdefault(name, {"Name": name, "DefaultValue": "", "PresenceValue": "", "Required": False})
            if operator == "?":
                row["Required"] = True
            elif operator:
                row["DefaultValue" if operator == "-" else "PresenceValue"] = argument
    rows = dict(sorted(rows.items()))
    if format_ == "json":
        return [json.dumps(rows, indent=4)]
    if format_ == "yaml":
        text = to_yaml({name: {key.lower(): value for key, value in row.items()} for name, row in rows.items()})
        return [text.replace("\n  ", "\n    ")]
    return list(table_lines(list(rows.values()), _VARIABLE_COLUMNS, headers=True, color=False, crop=False))


def _texts(node: Node) -> Iterator[str]:
    if isinstance(node.value, str):
        yield node.value
    for each in (*node.entries.values(), *node.elements):
        yield from _texts(each)


def canonical(model: Model, *, has_all_resources: bool = False) -> dict[str, Any]:
    """Return the model as Docker Compose prints it: with the resources that are used, under their full names."""
    plain = model.model.plain()
    services = {name: _service(plain["services"][name]) for name in sorted(plain["services"])}
    shown = {"name": model.name, "services": services}
    for section in ("networks", "volumes", "secrets", "configs"):
        used = plain[section] if has_all_resources else _used(services, section)
        if resources := {name: _resource(model.name, name, each) for name, each in plain[section].items() if name in used}:
            shown[section] = dict(sorted(resources.items()))
    return shown | {key: value for key, value in plain.items() if key == "models" or key.startswith("x-")}


def _used(services: dict[str, Any], section: str) -> set[str]:
    items = [item for each in services.values() for part in (each, each.get("build", {})) for item in part.get(section, ())]
    return {item if isinstance(item, str) else item.get("source") for item in items}


def _resource(project: str, name: str, given: dict[str, Any]) -> dict[str, Any]:
    # The content of a secret from a variable is not shown.
    kept = {key: value for key, value in given.items() if key != "content" or "environment" not in given}
    return {"name": name if given.get("external") else f"{project}_{name}"} | kept


def _service(given: dict[str, Any]) -> dict[str, Any]:
    """A value that names a variable is still a text if the project is not interpolated."""
    service: dict[str, Any] = json.loads(json.dumps(given))
    for path in (*_DURATIONS, *_SIZES):
        *parents, key = path.split(".")
        holder = service
        for parent in parents:
            holder = holder.get(parent, {})
        if key in holder and not isinstance(holder[key], str):
            holder[key] = str(holder[key]) if path in _SIZES else _duration(holder[key])
    for mount in service.get("volumes", ()):
        if isinstance(mount, dict) and mount["type"] == "volume":
            mount.setdefault("volume", {})
    if "networks" in service:
        service["networks"] = {name: options or None for name, options in service["networks"].items()}
    if "extra_hosts" in service:
        service["extra_hosts"] = [f"{name}={each}" for name, addresses in service["extra_hosts"].items() for each in addresses]
    ordered: dict[str, Any] = json.loads(json.dumps(service, sort_keys=True))
    if "ports" in ordered:
        ordered["ports"] = [_port(each) if isinstance(each, dict) else each for each in ordered["ports"]]
    return ordered


def _port(given: dict[str, Any]) -> dict[str, Any]:
    port = {"mode": "ingress"} | given
    return {key: port[key] for key in _PORT_KEYS if key in port} | port


def _duration(duration_s: float) -> str:
    minutes, seconds = divmod(duration_s, 60)
    hours, minutes = divmod(int(minutes), 60)
    seconds_text = f"{round(seconds, 3):g}s"
    if hours:
        return f"{hours}h{minutes}m{seconds_text}"
    if minutes:
        return f"{minutes}m{seconds_text}"
    return seconds_text
