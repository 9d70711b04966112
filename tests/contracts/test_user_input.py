"""Users' files are read in one way, and the command line writes to the terminal in one way."""

from __future__ import annotations

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "formation"
# These packages read what users write. The others read the node's own files and the kernel's.
READERS = ("apps/", "cli/", "client/", "pack/formfile/", "core/config", "core/manifest", "node/settings", "node/identity")
DIRECT_READ = re.compile(
    r"""\.read_(text|bytes)\(|(?<![\w.])open\(|\.open\((["']r[bt]?["'])?(, )?(encoding.*)?\)|stdin\.(buffer|read)|tomllib"""
)
MAY_READ = {
    "client/backups/files.py": "a disk that it has just decrypted",
    "client/backups/credentials.py": "the host keys that ssh has just written",
    "apps/backups/folder_files.py": "a file that restic has just restored",
    "apps/project/collection.py": "regular files whose sizes it has just checked, which it keeps unchanged",
    "apps/project/writing.py": "the bytes of a file of the same size as the one that it would write, to compare them",
    "client/volumes/api.py": "a tar archive of any size, which may be a pipe",
    "client/transport/channels.py": "nothing; it opens channels",
    "client/transport/remote.py": "small files on an SSH host, where it has only the standard library",
    "client/transport/ssh_process.py": "its own package's source",
    "client/trees/download.py": "nothing; it creates files",
    "cli/volumes/files.py": "a tar archive on standard input",
    "cli/compose/copy.py": "a tar archive on standard input",
    "cli/compose/group.py": "a Compose file on standard input, which it saves unchanged for the loader",
    "cli/actions/setup.py": "the bytes of a file that it would replace, to compare them",
    "cli/dashboard/worker.py": "its assignment from the node",
    "cli/cluster/leave.py": "its own progress file, and the bytes of files that it copies",
    "cli/framework/passphrase.py": "the terminal",
    "cli/demo/local_network.py": "its nodes' logs, and /proc",
    "cli/demo/machines.py": "the configuration that its own init or join wrote",
    "cli/node/bugreport.py": "key files, to remove their content from the report",
    "cli/service/plan.py": "/proc",
    "cli/service/runner.py": "/proc, and the node's log",
    "cli/selftest/node.py": "its node's log",
    "cli/selftest/packages.py": "the guest's initramfs",
    "cli/selftest/report.py": "/proc and /sys",
    "cli/selftest/scratch.py": "/proc",
    "cli/selftest/steps.py": "/proc, and the file that its app has written",
}
DIRECT_WRITE = re.compile(r"(?<![\w.])print\(|std(out|err)\.(write|buffer)|typer\.s?echo|styled_line\(")
MAY_WRITE = {
    "cli/framework/output.py": "the printer",
    "cli/framework/completion.py": "a constant script",
    "cli/app.py": "the version",
    "cli/framework/command.py": "help",
    "cli/main.py": "errors, through printable",
    "cli/images/formfile.py": "errors, through printable",
    "cli/node/run.py": "results, through printable",
    "cli/node/doctor.py": "coloured findings, through printable",
    "cli/net/path.py": "coloured findings, through printable",
    "cli/events.py": "coloured events, through printable",
    "cli/apps/applying.py": "a coloured plan, through printable",
    "cli/apps/logs.py": "coloured prefixes, and lines through printable_lines",
    "cli/compose/group.py": "the version, and help",
    "cli/compose/copy.py": "a tar archive, never to a terminal",
    "cli/volumes/files.py": "a tar archive, never to a terminal",
    "cli/framework/qr_code.py": "a QR code",
    "cli/dashboard/channel.py": "JSON for the node, never to a terminal",
    "cli/guest/top.py": "a constant that clears the screen",
    "cli/guest/console.py": "the guest's console, which is raw by design",
    "cli/selftest/command.py": "coloured results, through printable",
    "cli/demo/run.py": "the output of its own nodes",
}


def modules_with(pattern: re.Pattern[str], prefixes: tuple[str, ...]) -> set[str]:
    names = {str(path.relative_to(PACKAGE)): path for path in PACKAGE.rglob("*.py")}
    return {name for name, path in names.items() if name.startswith(prefixes) and pattern.search(path.read_text("utf-8"))}


def test_files_of_users_are_read_through_one_module() -> None:
    assert modules_with(DIRECT_READ, READERS) == set(MAY_READ), "read it with formation.core.files.user_file"


def test_toml_is_parsed_in_one_place() -> None:
    assert modules_with(re.compile(r"tomllib\.load"), ("",)) == {"core/files/user_file.py", "client/transport/remote.py"}


def test_commands_write_through_the_printer() -> None:
    assert modules_with(DIRECT_WRITE, ("cli/",)) == set(MAY_WRITE), "write it with cli.out or DataWriter"
