import pytest

from formation.node.features.docker_api.sites import SITE_COUNT_MAX, sites_in

RULE = "traefik.http.routers.wiki.rule"


@pytest.mark.parametrize(
    ("labels", "sites"),
    [
        ({RULE: "Host(`Wiki.example.org`)"}, ["wiki.example.org/"]),
        ({RULE: 'Host(`a.example.org`, "b.example.org")'}, ["a.example.org/", "b.example.org/"]),
        ({RULE: "(Host(`a.lan`) || Host(`b.lan`)) && PathPrefix(`/api`)"}, ["a.lan/api", "b.lan/api"]),
        ({RULE: "Host(`a.lan`) && !PathPrefix(`/admin`)"}, ["a.lan/"]),
        ({RULE: "Host(`a.lan`) && Header(`X-Key`, `secret`)"}, []),
        ({RULE: "Host(`a.lan`) && PathPrefix(`/{id}`)"}, []),
        ({RULE: "HostRegexp(`.+`)"}, []),
        ({RULE: "Host(`a.lan`)", "traefik.enable": "false"}, []),
        ({"traefik.tcp.routers.db.rule": "HostSNI(`a.lan`)"}, []),
        ({"caddy": "a.lan, http://b.lan", "caddy_1": "*.c.lan :80", "caddy.reverse_proxy": "d.lan"}, ["a.lan/", "b.lan/"]),
        ({"caddy": "(snippet)"}, []),
    ],
)
def test_only_the_hostnames_that_a_plain_request_reaches_are_listed(labels, sites):
    assert [hostname + path for hostname, path in sites_in(labels)] == sites


def test_the_list_is_limited():
    assert len(sites_in({"caddy": " ".join(f"site{number}.lan" for number in range(100))})) == SITE_COUNT_MAX
