"""An update's gate blocks an app's outbound connections on a host that has no egress filter."""

import sys
from dataclasses import replace

import pytest

from tests.e2e.homelab.images import WHOAMI
from tests.e2e.homelab.lan import MARKS, OUTSIDE_ADDRESS, home_lan

pytestmark = [pytest.mark.deep("lan"), *MARKS]

# Runs the node as on a host where only the weakest sandbox works.
WITHOUT_FILTER = """
import runpy, sys
from formation.vmm.hypervisor.process import jail
candidates = list(jail._candidates())
jail._candidates = lambda: candidates
try_jail = jail._try_jail
jail._try_jail = lambda each: "no seccomp" if each.blocks_private_ranges else try_jail(each)
del sys.argv[:3]
runpy.run_module("formation", run_name="__main__")
"""
FETCH = f"timeout 10 wget -qO /dev/null http://{OUTSIDE_ADDRESS}/"


def version(number):
    """The service records whether it has the internet when it starts."""
    start = f"{FETCH} && echo {number} online >>/data/starts || echo {number} offline >>/data/starts; {WHOAMI.config['Cmd'][2]}"
    return replace(WHOAMI, config={**WHOAMI.config, "Cmd": ["sh", "-c", start]})


def test_an_update_is_applied_offline_and_the_app_gets_its_network_back():
    with home_lan() as lan:
        lan.outside.start("httpd -f -p 0.0.0.0:80 -h /www", root=WHOAMI.extract(lan.directory / "site"))
        lan.publish("notes", version(1))
        attic = lan.add_node("attic", launcher=(sys.executable, "-c", WITHOUT_FILTER))
        assert '"reaches_lan": true' in attic.log.read_text()
        compose = "services: {web: {image: notes, ports: ['8080:80'], volumes: ['data:/data']}}\nvolumes: {data: }"
        attic.formation("up", "--yes", cwd=lan.project("notes", compose))
        attic.formation("app", "updates", "notes", "--mode", "apply")
        lan.publish("notes", version(2))
        attic.formation("app", "updates", "notes", "--now")
        starts = attic.formation("vm", "exec", "notes-web", "--", "sh", "-ec", f"{FETCH}; cat /data/starts").stdout
        assert starts.splitlines()[:2] == ["1 online", "2 offline"]
