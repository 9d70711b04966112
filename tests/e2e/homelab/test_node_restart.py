"""What the LAN and the owner see while a node's process restarts."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from formation.api.dns import GET_INGRESS
from tests.e2e.conftest import wait_for
from tests.e2e.homelab.lan import MARKS, NETWORK, home_lan
from tests.e2e.homelab.test_visitors import IMAGES, ask, connect, over_tcp, over_udp

pytestmark = [pytest.mark.deep("lan"), *MARKS]

COMPOSE = f"""
services:
  dns:
    image: whoami
    ports: [{NETWORK}.11:53:53/udp, {NETWORK}.11:8081:80, 50101-50300:50101-50300/udp]
  web:
    image: whoami
    healthcheck: {{test: "true", interval: 30s, start_interval: 1s, start_period: 1m}}
    x-formation: {{hostname: web.example.org, port: 80}}
  plain:
    image: whoami
    x-formation: {{hostname: plain.example.org, port: 80}}
"""


def test_ports_with_an_address_stay_open_and_routes_stay_healthy():
    with home_lan() as lan:
        lan.publish("whoami", IMAGES["whoami"])
        attic = lan.add_node("attic", settings=('roles = ["ingress"]', 'ingress_proof = "off"'))
        attic.formation("up", "--yes", cwd=lan.project("shop", COMPOSE))
        is_done = threading.Event()

        def healthy_counts():
            return [each["well_count"] for each in attic.client.fetch(GET_INGRESS)["published"]]

        def keep_asking():
            """A closed port raises an error. A query that the dying process holds is lost, as on any network."""
            answers = set()
            while not is_done.wait(0.2):
                with connect(lan.client, attic.address, 53, socket.SOCK_DGRAM) as flow, suppress(TimeoutError):
                    flow.settimeout(3)
                    answers.add(ask(flow))
            return answers

        wait_for(lambda: over_udp(lan.client, attic.address, 53) and healthy_counts() == [1, 1], what="the app serves")
        with ThreadPoolExecutor(1) as pool:
            asking = pool.submit(keep_asking)
            try:
                for stop in (attic.stop_node, lambda: (attic.process.kill(), attic.process.wait())):
                    stop()
                    seen = [over_udp(lan.client, attic.address, port) for port in (53, 50200)]
                    assert [*seen, over_tcp(lan.client, attic.address, 8081)] == [lan.client.address] * 3
                    attic.start_node()
                    assert healthy_counts() == [1, 1]
            finally:
                is_done.set()
        assert asking.result() == {lan.client.address}
