"""Real programs whose instructions ask for kernel settings on the host start in guests without them."""

import pytest

from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = [pytest.mark.deep("apps"), *MARKS]
JAVA = Image(debian=("openjdk-17-jre-headless",))
REDIS = Image(debian=("redis-server",), config={"Cmd": ["redis-server"], "ExposedPorts": {"6379/tcp": {}}})
COMPOSE = """
services:
  cache: {image: redis}
  game: {image: java, environment: {OPTIONS: -Xms4g -Xmx4g}}
  alone: {image: java, environment: {OPTIONS: -Xms4g -Xmx4g}, x-formation: {vm: own}}
"""


def test_redis_has_no_warning_and_java_gets_a_heap_as_large_as_its_guest():
    with home_lan() as lan:
        lan.publish("java", JAVA)
        lan.publish("redis", REDIS)
        attic = lan.add_node("attic", settings=["vcpus = 1"])
        done = attic.formation("up", "--yes", cwd=lan.project("home", COMPOSE))
        assert "mem_reservation: 5g" in done.stdout + done.stderr

        log = attic.formation("vm", "logs", "home-cache").stdout
        assert "Ready to accept connections" in log
        assert "WARNING" not in log

        # The app VM grows while Java touches its whole heap.
        for vm, more in (("home-alone", ""), ("home-game", "-XX:+AlwaysPreTouch")):
            java = f"/usr/lib/jvm/java-17-*/bin/java $OPTIONS {more} --version"
            assert "Runtime Environment" in attic.formation("vm", "exec", vm, "--", "sh", "-c", java).stdout
