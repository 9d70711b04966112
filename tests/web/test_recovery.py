"""A paired browser recovers from the loss of one of two real voters with one answer. No guest is started."""

from contextlib import closing

import httpx
import pytest

from formation.cli.demo.machines import Machines
from formation.net.ingress.haproxy.process import stop_all
from tests.e2e.conftest import Commands, wait_for
from tests.unit.net.ingress.world import free_port
from tests.web.browser import DRIVER, browser
from tests.web.keyboard import PHONE, act, see
from tests.web.test_page import needs

pytestmark = [pytest.mark.processes, pytest.mark.deep("dashboard"), pytest.mark.timeout(600)]


@needs(DRIVER)
@needs("haproxy")
def test_one_answer_takes_the_cluster_and_the_ingress_over_across_the_restart_of_the_node(tmp_path):
    with closing(Machines()) as machines, browser(wait_s=180) as window:
        cellar = machines.found("home", "cellar")
        port, formation = free_port(), Commands(machines.cluster, {"HOME": str(tmp_path)})
        settings = ('roles = ["ingress"]', f"ingress_http = {port}", "ingress_https = 0")
        attic = machines.join("attic", is_voter=True, is_same_owner=True, settings=settings)
        machines.wait_joined(attic, is_voter=True)
        shared = cellar.folder / "owner-settings.json"
        wait_for(lambda: shared.exists() and '"ingress"' in shared.read_text(), what="cellar knows the role")
        link = formation.json("dashboard", "pair", "--address", "127.0.0.1", "--allow-actions")
        machines.cluster.kill(attic)
        stop_all(attic.folder / "net")

        window.resize(*PHONE)
        window.open(link["url"])
        see(window, ".warnings", "attic is offline")
        act(window, "Recover…", confirm="Recover", expected="Everything is recovered")
        see(window, ".task", "restored the ingress role of attic")
        status = formation.json("status")
        assert (status["state"]["has_quorum"], [each for each in status["warnings"] if "kind" in each]) == (True, [])
        assert "nothing is published" in httpx.get(f"http://127.0.0.1:{port}/", trust_env=False).text
