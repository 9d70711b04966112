"""The client works on macOS, and says to use WSL on Windows. tests/e2e/test_laptop.py runs it against a real node."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from formation.cli.app import make_command
from formation.cli.framework.platforms import NODE_COMMANDS, check_platform
from formation.core.errors import HostError
from tests.macos import MODULES, ROOT

CLIENT = ("apps", "cli", "client", "compose", "backup", "core", "pack/formfile", "pack/builder/context", "pack/oci/source")
# Only a node, or a command of NODE_COMMANDS, runs these.
NODE_ONLY = re.compile(
    r"backup/ext4/confine|cli/(demo/|service/|(selftest|upgrade)/(?!command)|node/(run|install|unused_|deferred_))"
    r"|core/linux/(heap|host_(addresses|clock)|interfaces|listen_host|mdns_socket|resolver|syscalls|user_namespaces)"
)
FILES = [
    path.relative_to(ROOT)
    for path in sorted((ROOT / "formation").rglob("*.py"))
    if (name := str(path.relative_to(ROOT / "formation"))).startswith(CLIENT) and not NODE_ONLY.match(name)
]
ON_MACOS = """
import importlib, os, pathlib, sys
from tests.macos import become_macos
become_macos()
from formation.cli.main import run_command_line
from formation.client.images.upload import describe_files
from formation.backup.parallel import map_in_threads

for name in sys.argv[2:]:
    importlib.import_module(name)
for code in ("os.O_PATH", "import libp2p", "open('/proc/self/status')"):
    try:
        exec(code)
    except (AttributeError, ImportError, FileNotFoundError):
        continue
    sys.exit(f"{code} works")
project = pathlib.Path(sys.argv[1])
assert describe_files(project, [project / "a/compose.yaml"], print)[0].size_bytes
with map_in_threads(abs, [-1]) as results:
    assert list(results) == [1]
from formation.compose.mapping.process import _signal_number
assert _signal_number(None, "SIGUSR1") == 10
assert run_command_line(["plan", "--check", "-f", str(project / "a/compose.yaml")]) == 0
assert run_command_line(["init"]) == 1
"""
ON_WINDOWS = """
import os, signal, sys
del signal.SIGCHLD, signal.SIGHUP, signal.SIGKILL, signal.SIGWINCH, os.geteuid, os.getuid, os.O_CLOEXEC, os.uname
sys.modules.update(dict.fromkeys(("fcntl", "termios", "tty", "pwd", "grp", "resource", "typer")))
import shutil
sys.platform = "win32"
from formation.cli.main import main
main()
"""


def python(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_mypy_finds_no_name_that_macos_lacks(tmp_path: Path) -> None:
    """Only files that import such a module are checked, and nothing that they import, which takes a tenth of the time."""
    imports = re.compile(rf"(?m)^\s*(import|from) ({'|'.join(MODULES)})\b")
    (wrong := tmp_path / "wrong.py").write_text("import os\nos.O_PATH\n")
    files = [path for path in FILES if imports.search((ROOT / path).read_text())]
    options = ("--platform=darwin", "--config-file=", "--follow-imports=skip", "--no-site-packages", "--check-untyped-defs")
    result = python("-m", "mypy", *options, "--explicit-package-bases", "--cache-dir=/dev/null", wrong, *files)
    missing = re.findall(r"(?m)^(?:.*/)?(\S+?):\d+: error: Module .*has no attribute \"(\w+)\"", result.stdout)
    assert missing == [("wrong.py", "O_PATH")], result.stderr


@pytest.mark.slow
def test_the_client_loads_and_runs_without_what_macos_lacks(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a/compose.yaml").write_text("services: {web: {image: nginx, stop_signal: SIGPWR}}")
    result = python(
        "-c", ON_MACOS, tmp_path, *(".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in FILES)
    )
    assert result.returncode == 0, result.stderr
    assert "nodes need Linux" in result.stderr


@pytest.mark.parametrize("arguments", [(), ("--help",), ("--host", "ssh://pi", "ps")])
def test_windows_is_told_to_use_wsl(arguments: tuple[str, ...]) -> None:
    result = python("-c", ON_WINDOWS, *arguments)
    assert (result.returncode, result.stdout) == (1, "")
    assert re.fullmatch(r"Error: .*Windows.*\nHint: use WSL.*\n", result.stderr)


def test_only_a_nodes_own_commands_are_refused_on_macos() -> None:
    for name in NODE_COMMANDS:
        first, *rest = name.split()
        command = make_command([first, *rest]).commands[first]
        assert not rest or rest[0] in command.commands
        with pytest.raises(HostError, match="nodes need Linux"):
            check_platform([first, *rest, "--debug"], "darwin")
    for line in ("node list", "node --help", "cluster invite", "run init", "state verify x", ""):
        check_platform(line.split(), "darwin")
