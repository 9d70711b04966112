"""Architecture rules that import-linter cannot express: pure modules, and one adapter per library.

Each check is shown to fail on a deliberate violation.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from formation.cli.framework.index import CONTENTS

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "formation"
MODULES = {str(path.relative_to(PACKAGE).with_suffix("")): path for path in sorted(PACKAGE.rglob("*.py"))}

# A pure module does no I/O, and takes time and randomness as arguments.
IMPURE = frozenset(
    {
        "trio", "os", "time", "random", "secrets", "socket", "subprocess", "sqlite3",
        "threading", "libp2p", "httpcore", "httpx", "pyroute2", "starlette", "hypercorn", "pathlib",
    }
)  # fmt: skip
# Every other module of the state package is pure.
STATE_IO = (
    "state/store/",
    "state/service",
    "state/cell_reader",
    "state/lineage",
    "state/sync/barrier",
    "state/sync/rejoin",
    "state/sync/service",
    "state/driver/broadcast",
    "state/driver/clocks",
    "state/driver/held_ack",
    "state/driver/store_writer",
    "state/driver/waiting",
    "state/driver/worker",
)
STATE_PURE = [name for name in MODULES if name.startswith("state/") and not name.startswith(STATE_IO)]
FORMFILE_PURE = [name for name in MODULES if name.startswith("pack/formfile/") and not name.endswith("passwords")]
PLANNING_PURE = [name for name in MODULES if name.startswith("apps/planning/")]
OTHER_PURE = """
    cli/upgrade/cluster_plan
    backup/target/verification node/features/backups/targets/upkeep/findings vmm/copies/runner/own_space
    core/clock core/codec core/errors core/grants core/histogram core/ids core/intent
    core/event/__init__ core/event/nodes core/event/vms
    core/model/restriction core/model/sharing vmm/allocator/limits vmm/allocator/restriction
    core/model/workload/sizing vmm/devices/ceiling vmm/allocator/pressure
    core/spec/checks core/spec/definition core/spec/records state/machine/specs/redefinition
    core/model/guest_exec core/units net/config/egress net/config/firewall net/config/ipam net/config/plan
    net/config/ports net/dns/cache net/dns/index net/dns/records net/dns/scope net/dns/wire net/dns/zone net/wireguard/device
    net/ingress/haproxy/config net/ingress/haproxy/plan net/ingress/haproxy/statistics net/ingress/acme_schedule
    node/features/docker_api/documents node/features/docker_api/events node/features/docker_api/listing
    node/features/docker_api/log_frames
    node/features/docker_api/query node/features/docker_api/visibility
    net/config/visitors net/config/visitor_rules core/spec/visitors
    net/home_address/choice net/home_address/election net/routed/table net/lan/choice net/lan/rules net/containers/lan_plan
    p2p/discovery/mdns_wire p2p/kad/address_filter p2p/kad/lookup p2p/kad/providers p2p/kad/routing_table p2p/kad/wire
    p2p/libp2p/yamux p2p/limits/backoff p2p/limits/connections p2p/limits/rate p2p/limits/seen_cache p2p/nat/reachability
    p2p/nat/reservations p2p/peers/address_book p2p/peers/table p2p/router/traffic p2p/score p2p/wire/frames
    p2p/wire/multiaddrs p2p/wire/protobuf pack/base/users pack/builder/cache_keys pack/builder/plan pack/builder/sandbox/job
    pack/manifest pack/oci/merge pack/oci/runtime_config pack/oci/schema pack/oci/stored_tree pack/oci/tar
    pack/provenance pack/reference
    vmm/disks/growth node/queries/full_disks vmm/copies/choice vmm/copies/runner/cadence vmm/machine/start_order
    vmm/allocator/scoring vmm/guest/exit_reason vmm/hypervisor/cloud_hypervisor/wire vmm/hypervisor/pvh
    node/owner/entries node/features/notifications/notices node/owner/problem node/queries/problems
    node/queries/probes/topology node/observability/network/ports node/observability/network/risks
    core/trees/databases client/trees/merge core/trees/wire
    vmm/copies/keeping vmm/copies/objects/wire
    backup/target/history backup/target/location backup/target/pack node/features/backups/targets/settings
    vmm/hypervisor/qemu/arguments vmm/hypervisor/qemu/qmp vmm/machine/verbs vmm/plan
    vmm/machine/restart vmm/machine/states vmm/machine/status vmm/machine/steps vmm/machine/transition
"""
# The real clock imports `time` in one method. The others name `Random` only as the type of an argument.
ALLOWED = {("state/sync/peer_selection", "random"), ("p2p/limits/backoff", "random"), ("core/clock", "time")}

# The modules or directories that may import each library.
IMPORTERS = {
    "libp2p": ("p2p/libp2p/",),
    "pyroute2": ("net/linux/netlink",),
    "acme": ("net/ingress/acme_authority",),
    "dns": ("net/dns/cache", "net/ingress/domain_check", "net/ingress/domains/name_servers", "p2p/discovery/mdns_wire"),
    "sqlite3": (
        "backup/target/pack_index",
        "state/store/sqlite",
    ),
    "cbor2": ("core/codec",),
    "nacl": ("client/key_forms", "core/codec", "core/crypto/keys", "core/crypto/sealed_box", "core/crypto/wireguard_key"),
    "requests_aws4auth": ("backup/target/bucket",),
    "mnemonic": ("core/crypto/key_words",),
    "base58": ("core/ids",),
    "pyfastcdc": ("pack/store/chunker",),
    "lz4": ("pack/base/vmlinux", "pack/fs/erofs_content"),
    "starlette": ("node/features/api/app",),
    "hypercorn": (
        "node/http/connection",
        "node/http/serving",
        "node/features/api/listeners",
        "node/features/dashboard/serving",
    ),
    "httpcore": (),
    "httpx": (
        "apps/recovery/visits",
        "node/features/workflows/transport",
        "client/transport/__init__",
        "client/node",
        "node/owner/send_worker",
        "pack/oci/registry",
        "vmm/hypervisor/cloud_hypervisor/api",
    ),
    "apprise": ("node/owner/send_worker",),
    "lexicon": ("net/ingress/domains/provider_worker",),
    "tldextract": ("net/ingress/domains/provider_worker",),
    "blake3": ("backup/cipher", "vmm/disks/mirrors/updating"),
    "zstandard": ("backup/cipher", "pack/oci/blob", "pack/pull/protocol"),
    "prometheus_client": ("node/observability/prometheus",),
    "pathspec": ("core/files/ignore_pattern",),
}


def sources_matching(pattern: str) -> list[tuple[str, str]]:
    """The names and sources of the modules that a check has to parse. Parsing all would take seconds."""
    return [(name, source) for name, path in MODULES.items() if re.search(pattern, source := path.read_text())]


def imported_by(source: str) -> set[str]:
    """Return the top-level packages that a module imports anywhere."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            found |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            found.add(node.module.partition(".")[0])
    return found


def impure_imports(module: str, source: str) -> set[str]:
    return {name for name in imported_by(source) & IMPURE if (module, name) not in ALLOWED}


def stray_imports(module: str, source: str) -> set[str]:
    paths = {module, module.rpartition("/")[0] + "/"}
    return {name for name in imported_by(source) & set(IMPORTERS) if paths.isdisjoint(IMPORTERS[name])}


@pytest.mark.parametrize("module", [*STATE_PURE, *FORMFILE_PURE, *PLANNING_PURE, *OTHER_PURE.split()])
def test_pure_modules_import_no_io_clock_or_randomness(module: str) -> None:
    assert impure_imports(module, MODULES[module].read_text()) == set()


def test_the_core_of_the_state_is_checked_for_purity() -> None:
    assert {"state/log/block", "state/consensus/simplex", "state/machine/apply", "state/replica/replica"} <= set(STATE_PURE)


def test_only_its_adapter_imports_a_library() -> None:
    """A library can then be replaced in one place."""
    suspects = sources_matching(rf"(import .*|from )\b({'|'.join(IMPORTERS)})\b")
    assert {module: found for module, source in suspects if (found := stray_imports(module, source))} == {}


@pytest.mark.parametrize("line", ["import time", "from os import path", "def f() -> None:\n    import trio"])
def test_the_purity_check_can_fail(line: str) -> None:
    assert impure_imports("state/machine/apply", line)


def test_the_importer_check_can_fail() -> None:
    assert stray_imports("state/machine/apply", "import cbor2\nfrom libp2p.host import x") == {"cbor2", "libp2p"}


# A module, an import that is added to it, and the contract that this breaks.
VIOLATIONS = [
    ("core/units", "p2p.wire.frames", "Packages import only lower layers"),
    ("net/config/ports", "pack.manifest", "Packages import only lower layers"),
    ("node/run", "testing.store", "Packages import only lower layers"),
    ("cli/framework/output", "state.log.op", "The command line reaches the node through its API"),
    ("state/log/op", "state.log.block", "No import cycles"),
    ("node/features/sleep/feature", "node.features.volumes", "Features do not import each other"),
    ("node/queries/local", "vmm.plan", "What features share depends on none of them"),
    ("vmm/plan", "vmm.service", "Layers of formation.vmm"),
    ("apps/planning/steps", "apps.engine.turn", "Layers of formation.apps"),
    ("apps/engine/turn", "state.log.op", "Apps reach a node through its API"),
    ("apps/updates/run", "apps.deploy.sources", "A node loads nothing that needs the owner's machine"),
    ("vmm/plan", "client.node", "A node's services depend on no client"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("module", "imported", "contract"), VIOLATIONS)
def test_each_import_contract_can_fail(module: str, imported: str, contract: str, tmp_path: Path) -> None:
    shutil.copytree(PACKAGE, tmp_path / "formation", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    with (tmp_path / "formation" / f"{module}.py").open("a") as file:
        file.write(f"\nimport formation.{imported}\n")
    command = [str(Path(sys.executable).with_name("lint-imports")), "--no-cache"]
    env = {**os.environ, "PYTHONPATH": str(tmp_path)}
    result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 1, result.stdout + result.stderr
    assert f"{contract} BROKEN" in result.stdout


def hidden_dependencies(module: str, source: str) -> set[str]:
    """Return the modules that a source names in a string, where no contract sees them. A worker beside it is allowed."""
    tree, found = ast.parse(source), set()
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            for dotted in re.findall(r"(?:^|import |from )formation\.([\w.]+)", node.value):
                path = dotted.replace(".", "/")
                is_module = path in MODULES or f"{path}/__init__" in MODULES
                if is_module and path.rpartition("/")[0] != module.rpartition("/")[0]:
                    found.add(dotted)
    return found


def test_no_dependency_hides_in_a_string() -> None:
    suspects = sources_matching(r"[\"' ]formation\.[a-z]")
    found = {module: names for module, source in suspects if (names := hidden_dependencies(module, source))}
    # These name the client's logger, and the entry point in the program that the Debian package installs.
    assert found == {"client/backups/api": {"client"}, "client/vms/handle": {"client"}, "packaging/deb": {"cli.main"}}


def test_only_the_table_of_commands_imports_by_a_computed_name() -> None:
    """`cli.app` is above all commands but `help`, and `deferred_imports` loads other projects' modules."""
    importing = [name for name, _ in sources_matching(r"import_module\(|resolve_name\(|run_module\(|__import__\(")]
    assert importing == ["cli/app", "cli/node/deferred_imports"]
    assert {f"cli/{name.replace('.', '/')}" for entry in CONTENTS.values() for name in entry.modules} <= set(MODULES)


@pytest.mark.parametrize(
    "line", ['run("-m", "formation.cli.dashboard.worker")', 'load("formation.apps.updates.run:run_update")']
)
def test_the_check_of_strings_can_fail(line: str) -> None:
    assert hidden_dependencies("node/run", line)


def kept_views(source: str) -> list[int]:
    """The lines that store the state's view in an attribute. It would go stale when the node installs a snapshot."""
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Assign) and any(ast.unparse(target).startswith(("self.", "(self.")) for target in node.targets)
        for value in getattr(node.value, "elts", [node.value])
        if ast.unparse(value).endswith("state.view")
    ]


def test_no_object_keeps_the_view() -> None:
    assert kept_views("self._view = reads.state.view\nself._a, self._view = a, state.view\nview = state.view") == [1, 2]
    suspects = sources_matching(r"state\s*\.view\b(?!\.)")
    assert {name: lines for name, source in suspects if (lines := kept_views(source))} == {}


# Besides the table, these define the version, the settings, the events, the feature levels and the protocols for joining.
NAMING_RELEASES = (
    "releases",
    "__init__",
    "core/config",
    "core/event/",
    "state/machine/cluster/features",
    "node/features/cluster/join_wire",
)
RELEASE_LITERAL = r'"0\.[1-9]\d*\.0"|\(0, [1-9], 0\)'


def test_older_releases_are_known_only_by_their_capabilities() -> None:
    assert "releases" in dict(found := sources_matching(RELEASE_LITERAL))
    assert [name for name, _ in found if not name.startswith(NAMING_RELEASES)] == []
