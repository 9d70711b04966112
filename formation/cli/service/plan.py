"""Works out the service that runs the node which this process's settings describe, and finds a node that is in its way."""

from __future__ import annotations

import os
import shutil
import socket
from contextlib import suppress
from pathlib import Path

from formation.cli.framework.context import Cli
from formation.core.config import default_values
from formation.core.errors import ConflictError, UsageError
from formation.core.linux.packages import PROGRAMS
from formation.packaging import units
from formation.packaging.location import LAUNCHER, installation_root
from formation.packaging.manager import Manager, has_systemd, mounts_files, service_of
from formation.packaging.units import MARK, NODE_UNIT, UNITS

PRIVATE_FILE = f"{NODE_UNIT}.d/formation-proxies.env"
"""Every user can read a unit's own variables, and a proxy's URL may contain a password."""
FILES = (*UNITS, *units.MOUNTS_FILES, PRIVATE_FILE)
SYSTEM_PATH = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
_CLOUD_HYPERVISOR_NAMES = ("cloud-hypervisor", "cloud-hypervisor-static", "cloud-hypervisor-static-aarch64")

# These decide which node is meant, so the service gets exactly those of the command.
_NODE_VARIABLES = (
    *("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_CACHE_HOME"),
    *("FORMATION_CONFIG", "FORMATION_DATA", "FORMATION_NETWORK", "FORMATION_INSTALLATION"),
)
# The service also inherits these from its predecessor, because a later command may lack them, as under sudo.
_FILE_VARIABLES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "REGISTRY_AUTH_FILE", "APT_CONFIG")
_OTHER_VARIABLES = ("SSL_CERT_DIR", "FORMATION_CLOUD_HYPERVISOR", "FORMATION_LOG")
_PATH_SETTINGS = (
    *("data_dir", "cache_dir", "manifest", "network_key", "api_socket", "api_certificate"),
    *("ingress_certificates", "ingress_acme_eab_key_file"),
)
_PACKAGE_UNITS = (Path("/usr/lib/systemd/system", NODE_UNIT), Path("/lib/systemd/system", NODE_UNIT))
# The options of a running node that its service can do without, or gets from this command.
_HARMLESS_OPTIONS = ("--config", "--log-level", "--log-format", "--debug", "--color", "--no-input")


def is_packaged(manager: Manager) -> bool:
    """Whether the Debian package has given this systemd its units."""
    return not manager.uid and any(map(os.path.exists, _PACKAGE_UNITS))


def wanted_files(cli: Cli, manager: Manager, other_pid: int | None) -> dict[str, str | None]:
    """Return the text of each of `FILES`; None for one that should not exist. `other_pid` is the node to replace.

    Raises:
      ConflictError: another service has the name.
      UsageError: the service could not use these settings.
    """
    # A running node must not be replaced by one that rejects its settings.
    cli.check_config()
    _check_absolute(cli)
    if other := next((name for name in UNITS if manager.read(name) is not None and not manager.is_ours(name)), None):
        raise ConflictError(
            f"{manager.directory / other} is masked, or was not written by this command",
            hint="move the file away, and run the command again; systemctl edit keeps changes of your own apart",
        )
    files: dict[str, str | None] = dict.fromkeys(FILES)
    files |= mounts_files(cli.path("node.data_dir").absolute(), cli.path("node.manifest").absolute())
    if is_packaged(manager):
        _check_package(cli)
        return files
    earlier = units.environment_of(manager.read(NODE_UNIT) or "") | environment_of(other_pid)
    proxies = {name: value for name, value in sorted((earlier | os.environ).items()) if name.lower().endswith("_proxy")}
    files[PRIVATE_FILE] = f"{MARK}.\n{units.environment_text(proxies)}" if proxies else manager.read(PRIVATE_FILE)
    node = (os.path.join(installation_root(), LAUNCHER), "node", *config_options(cli))
    texts = units.unit_texts(
        node,
        manifest=cli.path("node.manifest").absolute(),
        environment=_environment(earlier),
        is_system=not manager.uid,
        environment_file=manager.directory / PRIVATE_FILE if files[PRIVATE_FILE] else None,
    )
    if manager.uid and cli.settings["node.api_socket"].origin == "default":
        texts[NODE_UNIT] += _socket_link(manager)
    if not manager.uid and cli.path("node.api_socket") == units.SYSTEM_SOCKET and not _is_group_of_a_user():
        texts[NODE_UNIT] += units.OPERATORS_LINES
    return files | {name: f"{MARK}. Make changes with systemctl edit.\n{text}" for name, text in texts.items()}


def config_options(cli: Cli) -> tuple[str, ...]:
    """Return the options that give another process this one's settings."""
    return ("--config", str(cli.config.absolute())) if cli.config else ()


def has_service(cli: Cli) -> bool:
    """Whether `node install` has made a service for the node of these settings."""
    manager = Manager(os.geteuid())
    if not has_systemd() or not manager.is_ours(NODE_UNIT):
        return False
    mounts = manager.read(units.MOUNTS_FILES[0])
    return mounts is None or units.quote(os.path.abspath(cli.path("node.data_dir"))) in mounts.split("=", 1)[-1]


def uses_launcher(manager: Manager, launcher: Path) -> bool:
    """Whether the service runs the installation's current version. Before 0.5.0, it ran the program that had installed it."""
    return f"ExecStart={units.command_line((str(launcher), 'node'))}" in (manager.read(NODE_UNIT) or "")


def _is_group_of_a_user() -> bool:
    """Return whether a user is called `formation`. That user's own group must not get root's rights by its name alone."""
    import pwd

    try:
        pwd.getpwnam("formation")
    except KeyError:
        return False
    return True


def _check_absolute(cli: Cli) -> None:
    for name in (f"node.{key}" for key in _PATH_SETTINGS):
        if cli.setting(name) and cli.settings[name].origin == str(cli.config_file) and not cli.path(name).is_absolute():
            raise UsageError(
                f"{name} is a relative path, which a service would look for in another directory",
                hint=f"in {cli.config_file}, change it to {cli.path(name).absolute()}",
            )


def _check_package(cli: Cli) -> None:
    if not units.is_package():
        raise ConflictError(
            "the Debian package is installed, and has its own service",
            hint="use it with /usr/bin/formation node install, or remove it first with apt remove formation",
        )
    if cli.config_file != units.PACKAGE_CONFIG or os.environ.get("FORMATION_DATA") or os.environ.get("FORMATION_NETWORK"):
        raise ConflictError(
            f"the Debian package's service takes its settings only from {units.PACKAGE_CONFIG}",
            hint="put them into that file, and run the command without --config and FORMATION_ variables",
        )


def environment_of(pid: int | None) -> dict[str, str]:
    """Return the variables with which a process was started."""
    with suppress(OSError):
        entries = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0") if pid else ()
        return {name: value for name, _, value in (entry.partition("=") for entry in entries)}
    return {}


def _environment(earlier: dict[str, str]) -> dict[str, str]:
    """Of PATH, only the directories with the node's programs are kept, so that every shell gives the same result."""
    known = earlier | os.environ
    paths = {name: os.environ.get(name) for name in _NODE_VARIABLES} | {name: known.get(name) for name in _FILE_VARIABLES}
    kept = {name: str(Path(value).expanduser().absolute()) for name, value in paths.items() if value}
    kept |= {name: known[name] for name in _OTHER_VARIABLES if known.get(name)}
    search = os.pathsep.join(filter(None, (os.environ.get("PATH"), earlier.get("PATH"))))
    found = (shutil.which(name, path=search) for name in (*PROGRAMS, *_CLOUD_HYPERVISOR_NAMES))
    own = dict.fromkeys(os.path.dirname(os.path.abspath(path)) for path in found if path)
    return kept | {"PATH": os.pathsep.join((*(each for each in own if each not in SYSTEM_PATH), *SYSTEM_PATH))}


def _socket_link(manager: Manager) -> str:
    """Clients without XDG_RUNTIME_DIR, as under su and cron, look for the socket elsewhere."""
    real = default_values(manager.environment, is_root=False)["node.api_socket"]
    link = default_values({**os.environ, "XDG_RUNTIME_DIR": ""}, is_root=False)["node.api_socket"]
    commands = (
        ("StartPost", ("/bin/mkdir", "-p", "-m", "700", os.path.dirname(link))),
        ("StartPost", ("/bin/ln", "-sf", real, link)),
        ("StopPost", ("/bin/rm", "-f", link)),
    )
    lines = "".join(f"Exec{when}=-{units.command_line(words)}\n" for when, words in commands)
    return f"\n[Service]\n# For commands that run without XDG_RUNTIME_DIR, as under su and cron.\n{lines}"


def running_node(cli: Cli) -> int | None:
    """Return the pid of the node with this data directory. Raises ConflictError if another node has its socket."""
    pid = lock_holder(cli.path("node.data_dir") / "lock")
    if pid is None and _is_listening(cli.path("node.api_socket")):
        raise ConflictError(
            f"a node is listening on {cli.path('node.api_socket')}, but does not use {cli.path('node.data_dir')}",
            hint=f"set its data directory as node.data_dir in {cli.config_file}, or stop it",
        )
    return pid


def node_to_replace(cli: Cli, manager: Manager) -> int | None:
    """Return the pid of the node with this data directory, if it runs outside the service.

    Raises:
      ConflictError: the service would not be the same node, or something else would start that node again.
    """
    if (pid := running_node(cli)) is None:
        return None
    if service := service_of(pid):
        if service == (manager, NODE_UNIT):
            return None
        command = " ".join(("systemctl", *service[0].options, "disable", "--now", service[1]))
        raise ConflictError(f"the node is already run by {service[1]}", hint=f"run {command} first; its VMs keep running")
    words: list[str] = []
    with suppress(OSError):
        words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
    options = [word.partition("=")[0] for word in words if word.startswith("--")]
    if lost := [option for option in options if option not in _HARMLESS_OPTIONS or (option == "--config" and not cli.config)]:
        raise ConflictError(
            f"the running node has options that the service would not have: {', '.join(lost)}",
            hint=f"put them into {cli.config_file}, stop the node with kill {pid}, and run the command again; VMs keep running",
        )
    return pid


def lock_holder(path: Path) -> int | None:
    """Return the pid that has locked a file.

    Some file systems report another device in /proc/locks than in stat(2), so the holder's open files decide.
    """
    try:
        status, locks = path.stat(), [line.split() for line in Path("/proc/locks").read_text().splitlines()]
    except OSError:
        return None
    for pid in (lock[4] for lock in locks if lock[1] == "FLOCK" and lock[5].endswith(f":{status.st_ino}")):
        for file in Path(f"/proc/{pid}/fd").glob("*"):
            with suppress(OSError):
                if os.path.samestat(file.stat(), status):
                    return int(pid)
    return None


def _is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe, suppress(OSError):
        probe.setblocking(False)
        probe.connect(str(path))
        return True
    return False
