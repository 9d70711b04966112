"""Follows pages as their reader would, on machines that have no route to the real internet.

The word after a block's language names the machine:

    sh     The lines are typed. The comment `# asks` confirms a command, `# fails` expects it to fail, and `# repeat` repeats
           it until its output is as shown. `TOKEN` is the last invitation.
    text   Each line must be in the output of the `sh` block before it. `…` stands for anything.
    yaml   It is merged into the guestbook's `compose.override.yaml`.
    toml   It is added to `[node]` in `config.toml`.
    dns    The records are created.

The machines have no systemd and no package mirror, so the reader starts nodes by hand and skips `./bootstrap`. tests/packaging
covers the service.
"""

from __future__ import annotations

import json
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.docs.documents import ROOT, Fence, fences, missing_lines, section
from tests.e2e.app_images import hub_mirror, prepare_stand_ins
from tests.e2e.guide.outside import ACME_URL, ADDRESS, NTFY_URL
from tests.e2e.homes.internet import Device, Internet
from tests.e2e.machines import Machine
from tests.unit.pack.container_images import running_registry

IMAGES = ("python:3.11-slim", "redis:7")
PATIENCE_S = 600
# Each poll runs a command, which takes most of a second of CPU.
POLL_S = 5
CONFIG = "/etc/formation/config.toml"
_TOKEN = re.compile(r"^fmjoin1_\S+$", re.MULTILINE)
_START = "formation node >>~/node.log 2>&1 & formation status --wait 5m >/dev/null 2>&1"
_TYPED_AS = {
    r"^\./bootstrap .*": "",
    r"^formation node install\b.*": _START,
    r"^systemctl restart formation\b.*": f"kill $!; wait $!; {_START}",
    r"^(.*?) +# asks.*": r"\1 --yes",
    r"^(.*?) +# fails.*": r"if \1; then false; fi",
    r"^(.*?) +# repeat.*": r"\1 || true",
    r"ntfys://ntfy\.sh/TOPIC": NTFY_URL,
    r"--provider cloudflare.*": "--provider ddns --credentials ~/dns.txt",
}


class Reader:
    """The machines, and the person who types on them."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack, self.folder, self.internet = stack, folder, Internet(stack)
        self.machines: dict[str, Machine] = {}
        self.add_record = None
        """Creates a DNS record. Set it before following a page that has any."""
        self._mirrors: dict[str, str] = {}
        self._token, self._began_s = "", time.monotonic()
        (folder / "usb").mkdir()
        with hub_mirror(folder / "hub", *IMAGES):
            pass

    def boot(self, name: str, device: Device, *, has_hub: bool = False) -> None:
        """Add a machine with a clone in ~/formation. All share the disk at /mnt/usb, and only `has_hub` can pull images."""
        machine = self.machines[name] = device.inside(lambda: Machine(self.folder, name, is_separate=True))
        self.stack.callback(machine.cut_power)
        shutil.copytree(ROOT / "examples", machine.home / "formation/examples")
        machine.type(
            [
                f"mount -t tmpfs mnt /mnt && mkdir /mnt/usb && mount --bind {self.folder / 'usb'} /mnt/usb",
                f"rm -f /etc/resolv.conf && echo nameserver {ADDRESS} >/etc/resolv.conf",
                # All labs share one tree of cgroups, in which a guest is named after its directory.
                f"export FORMATION_DATA=/var/lib/formation/{self.folder.name}-{name}",
                "cd ~/formation",
            ]
        )
        mirrors = ["docker.io=none"]
        if has_hub:
            registry = running_registry(self.folder / "hub")
            mirrors.insert(0, f"docker.io={device.inside(registry.__enter__).host}")
            self.stack.push(registry)
        self._mirrors[name] = f"registry_mirrors = {json.dumps(mirrors)}"

    def follow(self, place: str) -> str:
        """Follow `PAGE` of the guide, its section `PAGE: HEADING` or its beginning `PAGE:`, and return what was printed."""
        return self.follow_text(section(place))

    def follow_text(self, text: str) -> str:
        blocks, printed = list(fences(text)), ""
        for block, following in zip(blocks, [*blocks[1:], None], strict=True):
            if block.language == "sh" and block.machine:
                printed += self._type(block, expected=following.lines if following and following.language == "text" else ())
            elif block.language == "yaml" and block.machine:
                self._override(block)
            elif block.language == "toml":
                lines = [re.sub(r"https://acme[^\"]*", ACME_URL, line) for line in block.lines]
                self.machines[block.machine].type(list(map(_setting, lines)))
            elif block.language == "dns":
                account = re.search(r"did:key:\w+", self.run("attic", "formation account show"))[0]
                for name, kind, value in map(str.split, block.lines):
                    self.add_record(name, kind, value.replace('"did:key:…"', account))
        return printed

    def run(self, name: str, command: str) -> str:
        """Run a command that the pages do not have, and return its output, also if it fails."""
        return self.machines[name].type([f"{command} || true"])

    def json(self, name: str, arguments: str):
        return json.loads(self.run(name, f"formation {arguments} -o json 2>/dev/null"))

    def wait_for(self, condition, what: str) -> None:
        deadline_s = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline_s, f"timed out: {what}"
            time.sleep(POLL_S)

    def _type(self, block: Fence, *, expected: tuple[str, ...]) -> str:
        machine = self.machines[block.machine]
        printed = machine.type([each for line in block.lines for each in self._typed(line, block.machine)])
        repeated = [each for line in block.lines if "# repeat" in line for each in self._typed(line, block.machine)]
        deadline_s = time.monotonic() + PATIENCE_S

        def find_missing() -> list[str]:
            is_warned = "no warning" in " ".join(block.lines) and "warning:" in printed.lower()
            return [*missing_lines(expected, printed), *["the end of its warnings"] * is_warned]

        while (missing := find_missing()) and repeated and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            printed = machine.type(repeated)
        print(
            f"--- {block.machine}, at {time.monotonic() - self._began_s:.0f} s",
            *block.lines,
            "---",
            printed,
            sep="\n",
            flush=True,
        )
        assert not missing, f"the output of {block.lines} lacks {missing}"
        self._token = (_TOKEN.findall(printed) or [self._token])[-1]
        return printed

    def _typed(self, line: str, machine: str) -> list[str]:
        if found := re.match(r"formation recover .*--key (\S+)", line):
            # Without systemd, the command cannot start the node, and says to do that first.
            lines = (f"formation init --key {found[1]}", "formation node install", line.replace(f"--key {found[1]}", ""))
            return [typed for each in lines for typed in self._typed(each, machine)]
        for pattern, replacement in _TYPED_AS.items():
            line = re.sub(pattern, replacement, line)
        line = line.replace("TOKEN", self._token)
        return [line, _setting(self._mirrors[machine])] if line.startswith(("formation init", "formation join")) else [line]

    def _override(self, block: Fence) -> None:
        path = self.machines[block.machine].home / "formation/examples/guestbook/compose.override.yaml"
        before = json.loads(path.read_text()) if path.exists() else {}
        path.write_text(json.dumps(_merged(before, YAML(typ="safe").load("\n".join(block.lines)))))


@contextmanager
def reading(monkeypatch: pytest.MonkeyPatch, logs: Path) -> Iterator[Reader]:
    """Yield a reader without machines. The logs of the nodes stay in `logs`."""
    monkeypatch.setattr("tests.e2e.machines.BLOCK_TIMEOUT_S", PATIENCE_S)
    # The machines cannot reach Debian's mirrors.
    prepare_base(CACHE, report=print).prepare_crun()
    prepare_stand_ins(*IMAGES)
    with tempfile.TemporaryDirectory(prefix="fl-") as folder, ExitStack() as stack:
        try:
            yield Reader(stack, Path(folder))
        finally:
            for log in Path(folder).glob("*/home/node.log"):
                shutil.copy(log, logs / f"{log.parents[1].name}.log")


def _setting(line: str) -> str:
    return f"sed -i '/^\\[node\\]/a {line}' {CONFIG} && grep -qxF '{line}' {CONFIG}"


def _merged(old, new):
    if not isinstance(old, dict):
        return new
    return old | {key: _merged(old.get(key), value) for key, value in new.items()}
