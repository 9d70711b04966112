"""Real guests of a Compose app get through slow starts and early exits without a command, and keep their writes."""

import json
import os
import signal

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

PATIENCE_S = 300
# Like a database image, it imports only into an empty directory. In each boot, its first two starts fail.
SERVICE = """
starts=/starts-$$(cat /proc/sys/kernel/random/boot_id)
echo >>$$starts; [ $$(wc -l <$$starts) -ge 3 ] || exit 1
httpd -h /data
if mkdir /data/db; then
    until [ -e /dev/shm/finish ]; do sleep 1; done
    echo imported >/data/db/rows; sync
fi
exec sleep 9999
"""


def test_a_slow_import_finishes_and_the_service_returns_after_a_power_cut(tmp_path):
    service = {
        "image": "hello",
        "restart": "always",
        "entrypoint": ["sh", "-c", SERVICE],
        "healthcheck": {"test": "wget -qO- http://127.0.0.1/db/rows", "interval": "1s", "retries": 2, "start_period": "1s"},
        "volumes": ["data:/data"],
    }
    file = tmp_path / "compose.yaml"
    file.write_text(json.dumps({"name": "shop", "services": {"db": service}, "volumes": {"data": {}}}))
    with local_network(Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        formation, (node,) = Commands(network), network.nodes

        def shown():
            return formation.json("vm", "show", "shop-db")

        def succeeds(*command):
            return formation("exec", "shop-db", "--", *command, status=None).returncode == 0

        formation("image", "build", str(ROOT / "examples" / "hello"))
        assert "left running" in formation("up", "-f", str(file), "--timeout", "5s", status=None).stderr
        wait_for(lambda: succeeds("test", "-e", "/data/db"), what="the import has begun", timeout_s=PATIENCE_S)
        wait_for(lambda: "the health check failed" in shown()["reason"], what="it is unhealthy", timeout_s=PATIENCE_S)
        assert succeeds("touch", "/dev/shm/finish")
        wait_for(lambda: shown()["phase"] == "running", what="the import has finished", timeout_s=PATIENCE_S)
        assert succeeds("sync")

        (pid,) = hypervisors_of(vm_id := formation.json("vm", "show", "shop--vm")["vm_id"])
        network.kill(node)
        os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not hypervisors_of(vm_id), what="the guest is gone")
        network.start(node)
        read = ("sh", "-c", "wget -qO- http://127.0.0.1/db/rows | grep imported")
        wait_for(lambda: succeeds(*read), what="it serves its data again", timeout_s=PATIENCE_S)
