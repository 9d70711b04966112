"""Support for images whose ENTRYPOINT is systemd, optionally with cloud-init.

Our `init` mounts the root and sets up the network and volumes as usual, then hands PID 1 to systemd. These files in `/run`
configure it for this boot:

| file below `/run` | purpose |
|---|---|
| `systemd/system/formation.service` | runs the agent, so that readiness, exec, logs and shutdown work as usual |
| `systemd/system/formation-booted.service` | signals that boot has finished, which means ready if no port is exposed |
| `systemd/system/serial-getty@TTY.service.d/formation.conf` | a root shell on the console, unless `disable_root` is set |
| `systemd/system.conf.d/formation.conf` | ENV for every service |
| `systemd/journald.conf.d/formation.conf` | forwards the journal to the console, for `formation vm logs` |
| `systemd/networkd.conf.d/formation.conf` | keeps systemd-networkd from deleting the mesh's routing rules |
| `systemd/resolved.conf.d/formation.conf` | makes systemd-resolved send short names such as `db` to the name server |
| `formation/formation/vm/seed/` | the three NoCloud files, linked to where cloud-init reads them |

Sources: systemd.unit(5), systemd-system.conf(5), journald.conf(5); cloud-init, "NoCloud" and "Network configuration".
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from formation.core.model.guest_exec import BUSYBOX
from formation.core.model.workload.container import INITS
from formation.pack.manifest import ImageConfig, UserAccount
from formation.pack.service_options import OPTIONS_SCOPE

_HOME = "/run/formation/formation"
# Without default dependencies, the agent starts first and stops last.
_AGENT_UNIT = f"""[Unit]
Description=Formation's agent
DefaultDependencies=no

[Service]
ExecStart={BUSYBOX} sh /run/formation/init beside
OOMScoreAdjust=-1000
Restart=on-failure
TimeoutStopSec=5
"""
_BOOTED_UNIT = f"""[Unit]
Description=Tell Formation that the services are started
After=multi-user.target

[Service]
Type=oneshot
ExecStart={BUSYBOX} touch {_HOME}/booted
"""
# As in other guests, console access already implies control of the VM.
_CONSOLE = """[Service]
ExecStart=
ExecStart=-/sbin/agetty --autologin root --noclear --keep-baud 115200,57600,38400,9600 %I $TERM
"""
_JOURNAL = "[Journal]\nForwardToConsole=yes\nTTYPath=/dev/{console}\nMaxLevelConsole=info\n"
# By default, single labels go only to LLMNR, which nothing answers.
_RESOLVED = "[Resolve]\nResolveUnicastSingleLabel=yes\nLLMNR=no\n"


def has_own_init(config: ImageConfig) -> bool:
    """Whether the image's entrypoint is an init system that must be PID 1."""
    return bool(config.entrypoint) and config.entrypoint[0] in INITS


def run_files(config: ImageConfig, env: Mapping[str, str], *, console: str) -> dict[str, bytes]:
    """Return the files below `/run/systemd` by relative path. `env` overrides the image's variables."""
    own = (v for v in config.env if v.scope != OPTIONS_SCOPE)
    variables = {v.key: v.value for v in own if v.scope == "system" or v.scope.startswith("service:")} | dict(env)
    texts = {
        "system/formation.service": _AGENT_UNIT,
        "system/formation-booted.service": _BOOTED_UNIT,
        # Drop-ins have the effect of `systemctl enable` without symbolic links.
        "system/sysinit.target.d/formation.conf": "[Unit]\nWants=formation.service\n",
        "system/multi-user.target.d/formation.conf": "[Unit]\nWants=formation-booted.service\n",
        "system.conf.d/formation.conf": f"[Manager]\nDefaultEnvironment={' '.join(_assignments(variables))}\n",
        "journald.conf.d/formation.conf": _JOURNAL.format(console=console),
        "resolved.conf.d/formation.conf": _RESOLVED,
        "networkd.conf.d/formation.conf": "[Network]\nManageForeignRoutingPolicyRules=no\n",
    }
    if not config.disable_root:
        texts[f"system/serial-getty@{console}.service.d/formation.conf"] = _CONSOLE
    return {name: text.encode() for name, text in texts.items()}


def _assignments(variables: Mapping[str, str]) -> Iterable[str]:
    """Quote assignments for systemd, which would otherwise split them and expand `%` specifiers."""
    escapes = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "%": "%%"})
    return (f'"{key}={value.translate(escapes)}"' for key, value in sorted(variables.items()))


def seed_files(config: ImageConfig, *, vm_id: str, hostname: str) -> dict[str, bytes]:
    """Return the cloud-init seed files by name. JSON is valid YAML."""
    user_data: dict[str, Any] = {"hostname": hostname, "disable_root": config.disable_root}
    if config.users:
        user_data["users"] = ["default", *(_account(user) for user in config.users)]
        user_data["ssh_pwauth"] = any(user.ssh_password_auth for user in config.users)
    return {
        "meta-data": json.dumps({"instance-id": vm_id, "local-hostname": hostname}).encode(),
        "user-data": b"#cloud-config\n" + json.dumps(user_data).encode(),
        # The network is already configured.
        "network-config": b'{"config": "disabled"}\n',
    }


def _account(user: UserAccount) -> dict[str, Any]:
    account: dict[str, Any] = {"name": user.name, "lock_passwd": user.lock_password, "shell": user.shell}
    if user.password_hash:
        account["hashed_passwd"] = user.password_hash
    if user.ssh_authorized_keys:
        account["ssh_authorized_keys"] = list(user.ssh_authorized_keys)
    if user.groups:
        account["groups"] = list(user.groups)
    if user.sudo:
        account["sudo"] = "ALL=(ALL) NOPASSWD:ALL"
    return account
