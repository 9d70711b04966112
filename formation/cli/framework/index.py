"""Index of the top-level commands: enough to list them, and to find one without importing the others."""

from __future__ import annotations

from typing import NamedTuple

HELP_NAMES = {"help_option_names": ["-h", "--help"]}


class Entry(NamedTuple):
    """A top-level command or command group."""

    summary: str
    modules: tuple[str, ...]
    """Dotted paths below `formation.cli` of the modules that register it. A group's help lists its commands in this order."""


def _entry(summary: str, modules: str) -> Entry:
    return Entry(summary, tuple(modules.split()))


SECTIONS = {
    "Apps from Compose files": {
        "up": _entry("Deploy an app from a Compose file.", "apps.up"),
        "plan": _entry("Show what up would change.", "apps.up"),
        "down": _entry("Stop and remove an app.", "apps.down"),
        "recover": _entry("Bring everything back after the loss of a machine.", "apps.recover"),
        "app": _entry(
            "Inspect, update, back up and restore apps.",
            "apps.inspect apps.logs apps.access apps.outdated apps.updates apps.rollback apps.regroup apps.backup apps.clone "
            "apps.drill apps.files",
        ),
        "compose": _entry(
            "Manage an app with the verbs of Docker Compose.",
            "compose.up compose.down compose.inspect compose.logs compose.lifecycle compose.images compose.config "
            "compose.commands compose.copy compose.other",
        ),
    },
    "Monitoring": {
        "status": _entry("Show node and cluster status.", "node.status"),
        "top": _entry("Watch the cluster in a terminal.", "launchers"),
        "dashboard": _entry("Open the web dashboard.", "dashboard.command"),
        "events": _entry("Show or follow cluster events.", "events"),
        "notify": _entry("Get a message when something fails.", "node.notify"),
        "doctor": _entry("Diagnose this node and its host.", "node.doctor"),
        "selftest": _entry("Test this machine with a real app.", "selftest.command"),
        "bugreport": _entry("Write a diagnostic archive.", "launchers"),
    },
    "Single VMs": {
        "run": _entry("Run an image in a new VM.", "docker"),
        "ps": _entry("List VMs.", "vms.lifecycle"),
        "exec": _entry("Run a command in a VM.", "guest.commands docker"),
        "logs": _entry("Show a VM's console log.", "vms.lifecycle"),
        "ssh": _entry("Log in to a VM.", "guest.commands"),
        "stop": _entry("Stop VMs.", "vms.lifecycle docker"),
        "start": _entry("Start stopped VMs.", "vms.lifecycle docker"),
        "rm": _entry("Delete VMs and their disks.", "docker"),
        "create": _entry("Create and start a VM.", "vms.create"),
        "build": _entry("Build an image from a Formfile or Dockerfile.", "docker"),
    },
    "Resources": {
        "vm": _entry(
            "Manage virtual machines.",
            "vms.create vms.lifecycle guest.commands vms.inspect vms.resize vms.update "
            "vms.scale vms.snapshot vms.migrate vms.recover vms.grants",
        ),
        "image": _entry(
            "Manage images.", "images.show images.build images.tag images.history images.manage images.import_export"
        ),
        "kernel": _entry("Update the kernel that VMs boot.", "images.kernel"),
        "job": _entry("Inspect and run jobs.", "apps.jobs"),
        "backup": _entry(
            "Manage backups and their targets.",
            "backups.points backups.restore backups.files backups.targets backups.browse",
        ),
        "volume": _entry("Manage volumes that outlive VMs.", "volumes.commands volumes.files"),
        "folder": _entry("Offer this machine's directories to apps.", "backups.folders"),
        "disk": _entry("Manage retained disks.", "vms.disk"),
        "net": _entry(
            "Manage VM networks, ingress and connectivity.",
            "net.check net.path net.networks net.home_address net.ingress net.devices",
        ),
        "dns": _entry("Look up and configure DNS names.", "net.dns"),
        "value": _entry("Manage an account's key-value data.", "account.value"),
        "claim": _entry("Manage exclusive claims (locks).", "account.value"),
    },
    "Accounts and access": {
        "account": _entry("Manage accounts, delegations and recovery.", "account.commands"),
        "key": _entry("Manage account keys.", "account.key"),
        "grant": _entry("Manage other accounts' access to VMs.", "vms.grants"),
        "context": _entry("Manage named node addresses.", "node.contexts"),
    },
    "Nodes and clusters": {
        "init": _entry("Set up keys, configuration and cluster.", "init"),
        "join": _entry("Join a cluster with an invitation.", "cluster.join"),
        "node": _entry("Run a node, or inspect nodes.", "node.command node.install node.show node.sharing node.household"),
        "upgrade": _entry("Upgrade Formation, and undo that if it fails.", "upgrade.command"),
        "config": _entry("Show this machine's settings.", "node.config"),
        "cordon": _entry("Stop placing VMs on this node.", "node.cordon"),
        "uncordon": _entry("Resume placing VMs on this node.", "node.cordon"),
        "drain": _entry("Move all VMs off this node.", "node.cordon"),
        "cluster": _entry("Create and inspect a cluster.", "cluster.network cluster.invite cluster.recover cluster.leave"),
        "voter": _entry("Manage the consensus committee.", "cluster.voter"),
        "peer": _entry("Inspect and ban peers.", "cluster.peer"),
        "cell": _entry("Manage federated clusters (cells).", "cluster.cell"),
        "state": _entry("Inspect and verify the replicated state.", "cluster.state"),
        "op": _entry("Inspect and prove single operations.", "cluster.op"),
    },
    "Other commands": {
        "demo": _entry("Run a demo cluster on this machine.", "launchers"),
        "api": _entry("Send a raw API request.", "api"),
        "completion": _entry("Print a shell completion script.", "framework.completion"),
        "help": _entry("Explain a command or topic.", "help"),
        "version": _entry("Print the version.", "help"),
    },
}
"""All commands, as `formation help --all` lists them."""
FRONT = {
    ("up", "plan", "down"): "Deploy, preview or remove an app from a Compose file.",
    ("app",): "Inspect, update, back up and restore apps.",
    ("compose",): "Manage an app with the verbs of Docker Compose.",
    ("backup",): "Manage backups and their targets.",
    ("status", "doctor"): "Show what needs attention, and how to fix it.",
    ("dashboard", "top"): "Watch your apps in a browser or a terminal.",
    ("notify",): "Get a message when something fails.",
    ("cluster", "join"): "Invite another machine, or join a cluster.",
    ("node", "upgrade", "vm"): "Manage machines, Formation itself and single VMs.",
}
"""The commands in `formation --help`, which must fit on a screen of 24 lines."""
CONTENTS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}
ALIASES = {"network": "cluster"}
"""Hidden former names of command groups."""
