"""Keys become fields of a VM, warnings or errors."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import HealthCheck as HypothesisCheck
from hypothesis import given, settings
from hypothesis import strategies as st

from formation.compose.load.model import ComposeError
from formation.compose.mapping.extension import SERVICE_OPTIONS
from formation.compose.mapping.keys import CHILDREN, SERVICE
from formation.core.app import Route
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.guest import ServiceRestart
from formation.core.model.workload.member import Condition, Dependency
from formation.core.spec import PortMap
from tests.unit.compose.mapping.apps import errors, load, one, text_of, web

SHOP = """
services:
  web:
    image: shop:1
    container_name: Front
    restart: unless-stopped
    ports: ["8080:80", "127.0.0.1:9000:9000", "10.0.0.5:53:53/udp"]
    networks: [default, back]
    links: ["my_db:database"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    mem_limit: 1g
    x-formation: {hostname: Shop.example.org, tcp: "32000:22"}
  migrate:
    image: shop:1
    networks: [back]
    depends_on: {my_db: {condition: service_healthy}}
  my_db:
    image: mysql:8
    networks: [back]
    volumes: [data:/var/lib/mysql]
    healthcheck: {test: mysqladmin ping, interval: 500ms, retries: 1000}
    x-formation: {failover: 2m, only_on: [attic]}
networks: {back: {}}
volumes: {data: {}}
x-formation: {copies: 2, keep_deleted: 30d}
"""


def test_app_with_a_database_and_a_migration(tmp_path: Path) -> None:
    app = load(tmp_path, SHOP)
    db, migrate, front = (service.fields for service in app.services)
    assert [each["name"] for each in (db, migrate, front)] == ["shop-my-db", "shop-migrate", "shop-web"]
    assert set(app.networks) == {"shop", "shop--back"}
    assert app.services[0].aliases == {"shop--back": ("my_db", "database")}
    assert app.services[2].aliases["shop"] == ("web", "front")
    assert (db["publish"], db["memory_mib"], db["failover_s"], db["only_on"]) == ((), 512, 120, ("attic",))
    assert (db["copies"], "copies" in front) == (CopyPolicy(count=2, keep_deleted_s=30 * 86_400), False)
    assert (db["health"].command[-1], db["health"].interval_s, db["health"].retries) == ("mysqladmin ping", 1, 100)
    assert db["guest"].service_restart is ServiceRestart.ON_FAILURE
    assert ["job" in each for each in (db, migrate, front)] == [False, True, False]
    assert front["depends_on"] == (
        Dependency(name="shop-my-db"),
        Dependency(name="shop-migrate", condition=Condition.COMPLETED),
    )
    assert front["publish"] == (PortMap(80, "tcp", 8080), PortMap(22, "tcp", 0))
    assert front["local_ports"] == (PortMap(9000, "tcp", 9000), PortMap(53, "udp", 0))
    assert app.services[2].routes == (Route(key="32000", port=22), Route(key="shop.example.org", port=80))
    assert front["memory_mib"] == 1152
    assert [warning.location.line for warning in app.warnings] == [21]


@pytest.mark.parametrize("word", ["${P}", "hunter2", "--password=other"])
def test_command_that_may_hold_a_secret_is_private(tmp_path: Path, word: str) -> None:
    keys = f'environment: [A=hunter2], command: [run, "{word}"], healthcheck: {{test: "check {word}"}}'
    service = web(tmp_path, keys, P="other")
    assert service.private.args == ("run", word.replace("${P}", "other"))
    assert service.private.health_command[-1] == f"check {service.private.args[1]}"
    assert not any(secret in repr(service) for secret in ("hunter2", "other"))


def test_secrets_and_configs_are_private_files(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(b"\xff\n")
    rest = "secrets: {a: {file: ./key}, b: {environment: B}}\nconfigs: {c: {content: text}}"
    service = web(tmp_path, 'secrets: [a, {source: b, target: t, uid: "7", mode: 0o400}], configs: [c]', rest, B="b")
    assert [(file.path, file.content, file.mode, file.uid) for file in service.private.files] == [
        ("/run/secrets/a", b"\xff\n", 0o444, None),
        ("/run/secrets/t", b"b", 0o400, 7),
        ("/c", b"text", 0o444, None),
    ]


def test_services_whose_names_differ_only_in_spelling_get_different_vms(tmp_path: Path) -> None:
    app = load(tmp_path, "services: {a-b: {image: x}, a_b: {image: x}, A.B: {image: x}, a-b-next: {image: x}}")
    assert len({service.fields["name"] for service in app.services}) == 4
    assert [service.may_start_first for service in app.services] == [False, True, True, True]


def test_service_without_replicas_gets_no_vm(tmp_path: Path) -> None:
    app = load(tmp_path, one("depends_on: [setup]", "  setup: {image: x, pid: host, deploy: {replicas: 0}}"))
    assert [(service.name, service.fields["depends_on"]) for service in app.services] == [("web", ())]
    assert "does not wait for setup" in text_of(app.warnings)


def test_override_in_a_hint_removes_the_refused_key(tmp_path: Path) -> None:
    text = one("ipc: container:vpn, credential_spec: {file: spec.json}")
    keys = [error.hint.split("`")[1] for error in errors(tmp_path, text)]
    (tmp_path / "compose.override.yaml").write_text("services:\n  web:\n" + "".join(f"    {key}\n" for key in keys))
    assert (len(keys), load(tmp_path, text).networks) == (2, ("shop",))


def test_all_errors_are_reported_at_once_with_their_lines(tmp_path: Path) -> None:
    text = "services:\n  a:\n    image: x\n    pid: host\n    prots: []\n    logging:\n      drivr: x\nvolume: {}\n"
    found = errors(tmp_path, text)
    assert [error.location.line for error in found] == [4, 5, 7, 8]
    assert [error.hint for error in found[1:]] == [f"did you mean {key}?" for key in ("ports", "driver", "volumes")]


def test_misspelt_key_is_named_beside_the_error_that_it_causes(tmp_path: Path) -> None:
    assert "did you mean image?" in text_of(errors(tmp_path, "services: {a: {imgae: x}}"))


def test_harmless_keys_share_one_warning(tmp_path: Path) -> None:
    keys = "logging: {driver: local}, annotations: [a=b], cap_drop: [ALL], deploy: {resources: {limits: {pids: 9}}}"
    (warning,) = load(tmp_path, one(keys, f"  db: {{image: x, {keys}}}\nx-formation: {{vm: own}}")).warnings
    assert all(f"{key} (line 2 and 1 more)" in warning.message for key in ("logging", "annotations", "cap_drop", "limits.pids"))


@pytest.mark.parametrize(
    ("keys", "rest", "expected"),
    [
        ('ports: ["5432:5432"]', "", "PostgreSQL"),
        ("networks: [n], ports: [80]", "networks: {n: {internal: true}}", "not published"),
        ("networks: {default: {ipv4_address: 10.0.2.2}}", "", "ipv4_address has no effect"),
        ("devices: [/dev/dri]", "", "without hardware acceleration"),
        ("gpus: all, x-formation: {gpus: A100}", "", "kernel driver"),
        ("privileged: true", "", "privileged applies only within the app VM"),
        ('volumes: ["./run:/var/run"]', "", "is in memory"),
        ("build: ./absent", "", "pulled and not built"),
        ("healthcheck: {test: x, start_interval: 1s}", "", "no effect without healthcheck.start_period"),
        ("container_name: one", "  db: {image: x, container_name: one}", "already in use by db"),
    ],
)
def test_difference_from_docker_is_a_warning(tmp_path: Path, keys: str, rest: str, expected: str) -> None:
    assert expected in text_of(load(tmp_path, one(keys, rest)).warnings)


@pytest.mark.parametrize(
    ("keys", "rest", "expected"),
    [
        ('volumes: ["/var/lib/docker:/docker:ro"]', "", "only the read-only Docker API"),
        ('volumes: ["/proc:/host/proc"]', "", "cannot see its host"),
        ('volumes: ["./a:/proc/a"]', "", "reserved"),
        (f"volumes: {[f'/v{n}' for n in range(9)]}", "x-formation: {vm: own}", "too many"),
        ('volumes: ["v:/v"]', "volumes: {v: {driver_opts: {type: ceph}}}", "other than NFS"),
        ("volumes: [/v], deploy: {replicas: 2}", "", "replicas cannot share"),
        ("devices: [/dev/kvm]", "", "/dev/kvm"),
        ("gpus: all", "", "name the model"),
        ("network_mode: service:db", "  db: {image: x, scale: 2}", "cannot because it has replicas"),
        ("ipc: container:other", "", "not an active service"),
        ("networks: [n]", "networks: {n: {driver: weave}}", "weave"),
        ("environment: [DB=10.0.2.2:5432]", "  db: {image: x, networks: {default: {ipv4_address: 10.0.2.2}}}", "name db"),
        ('ports: ["1000-3000:1000-3000"]', "", "2001 ports"),
        ('ports: ["80:80", "80:81"]', "", "two guest ports"),
        ("pre_start: [{command: x, per_replica: true}]", "", "each replica"),
        ("pre_start: [{command: x}]", "  web-pre-start-1: {image: x}", "needs the name web-pre-start-1"),
        ("platform: linux/arm/v7", "", "linux/amd64 or linux/arm64"),
        ("platform: linux/arm64, deploy: {placement: {constraints: [node.platform.arch==x86_64]}}", "", "excludes linux/arm64"),
        ("deploy: {placement: {constraints: [node.platform.os == windows]}}", "", "allows no platform"),
        ("secrets: [s]", "secrets: {s: {file: ./absent}}", "cannot read"),
        ("secrets: [s]", "secrets: {s: {external: true}}", "Swarm"),
        ("depends_on: {db: {condition: service_healthy}}", "  db: {image: x, healthcheck: {disable: true}}", "disabled"),
        ("x-formaton: {}", "", "did you mean x-formation?"),
        ("deploy: {x-formation: {}}", "", "not allowed"),
        ("x-formation: {hostnme: a.b}", "", "did you mean hostname?"),
        ("x-formation: {https_redirect: false}", "", "needs a hostname"),
        ("x-formation: {hostname: shop}", "", "not a full hostname"),
        ("x-formation: {hostname: a.b}, expose: [81, 82]", "", "several ports"),
        ("x-formation: {hostname: a.b}", "  db: {image: x, x-formation: {hostname: a.b}}", "already leads to web"),
        ("x-formation: {tls: passthrough}", "", "needs a hostname"),
        ("x-formation: {memory: 512}", "", "with a unit"),
        ("x-formation: {copies: 9}", "", "0 to 6"),
        ("x-formation: {schedule: soon}", "", "schedule"),
        ("x-formation: {time_zone: ../zones}", "", "unknown time zone"),
        ("x-formation: {failover: off, when_cut_off: stop}", "", "needs failover"),
        ("x-formation: {mounts: {/dta: skip}}, volumes: [/data]", "", "did you mean /data?"),
        ("init: true", "x-formation: {hostname: a.b}", "of a service"),
    ],
)
def test_refusal_names_its_cause(tmp_path: Path, keys: str, rest: str, expected: str) -> None:
    found = errors(tmp_path, one(keys, rest))
    assert expected in text_of(found)
    assert [error.location.line > 1 for error in found] == [True]


@pytest.mark.parametrize(
    ("keys", "allowed"),
    [
        ("platform: linux", ()),
        ("platform: linux/arm64/v8", ("arm64",)),
        ("build: {dockerfile_inline: FROM x, platforms: [linux/amd64, linux/riscv64]}", ("amd64",)),
        ("build: {dockerfile_inline: FROM x, platforms: [linux/amd64, linux/arm64]}", ()),
        ("deploy: {placement: {constraints: [node.platform.arch != x86_64, node.platform.os == linux]}}", ("arm64",)),
    ],
)
def test_keys_narrow_the_architectures(tmp_path: Path, keys: str, allowed: tuple[str, ...]) -> None:
    (tmp_path / "file").touch()
    platforms = web(tmp_path, keys, DOCKER_DEFAULT_PLATFORM="linux/amd64").platforms
    assert (platforms.allowed, platforms.default) == (allowed, "amd64")


def test_every_example_in_the_reference_is_accepted(tmp_path: Path) -> None:
    for left_out in (("job", "schedule", "timeout", "sleep_after"), ("replicas", "target_cpu", "sleep_after")):
        names = (name for name in SERVICE_OPTIONS if name not in (*left_out, "lan_address"))
        options = ", ".join(f"{name}: {SERVICE_OPTIONS[name].example}" for name in names)
        fields = web(tmp_path, f'volumes: ["/media:/media"], x-formation: {{{options}}}').fields
        assert (fields["gpus"], fields["memory_mib"], "job" in fields) == ({"RTX5090": 2}, 2048, "job" not in left_out)
    assert web(tmp_path, f"x-formation: {{lan_address: {SERVICE_OPTIONS['lan_address'].example}}}").container.lan
    # Neither a job nor a VM with GPUs can sleep.
    assert web(tmp_path, f"x-formation: {{sleep_after: {SERVICE_OPTIONS['sleep_after'].example}}}").fields["sleep_after_s"] > 0


SCALARS = st.sampled_from(
    [
        None,
        True,
        False,
        0,
        1,
        -1,
        80,
        10**30,
        1.5,
        "",
        " ",
        "0",
        "1g",
        "5s",
        "-5s",
        "web",
        "host",
        "/",
        "/a",
        "./a:/a",
        "a:b",
        "\0",
        "é²",
    ]
)


def values_at(path: str) -> st.SearchStrategy[object]:
    """Return values for a key, whose mappings mostly have the keys that the table lists."""
    if path.endswith("x-formation"):
        return st.dictionaries(st.sampled_from(sorted(SERVICE_OPTIONS)), values_at(""), max_size=3)
    if path and path in CHILDREN:
        names = st.sampled_from([*CHILDREN[path], *(["x-formation"] * 9 if path == SERVICE else [])])
        pairs = names.flatmap(lambda name: st.tuples(st.just(name), values_at(f"{path}.{name}")))
        value = st.lists(pairs, min_size=1, max_size=3).map(dict)
    else:
        value = SCALARS | st.dictionaries(st.sampled_from(["default", "/a", "a"]), SCALARS, max_size=1)
    return value if path == SERVICE else value | st.lists(value, max_size=2)


@settings(suppress_health_check=list(HypothesisCheck), deadline=None)
@given(values_at(SERVICE))
@pytest.mark.slow
def test_any_service_is_mapped_or_refused_with_a_reason(tmp_path: Path, keys: dict[str, object]) -> None:
    try:
        outcome = [
            service.fields["name"]
            for service in load(tmp_path, json.dumps({"services": {"web": {"image": "x", **keys}}})).services
        ]
    except ComposeError as exc:
        outcome = [error.message for error in exc.findings]
    assert outcome
    assert all(outcome)


@pytest.mark.parametrize(
    ("files", "build", "expected"),
    [
        ("Containerfile", ".", "Containerfile"),
        ("Dockerfile Formfile", ".", "Formfile"),
        ("Dockerfile Formfile", "{dockerfile: Dockerfile}", "Dockerfile"),
        ("Dockerfile Formfile", "{target: app}", "Dockerfile"),
    ],
)
def test_build_finds_its_file_unless_one_is_named(tmp_path: Path, files: str, build: str, expected: str) -> None:
    for name in files.split():
        (tmp_path / name).write_text("FROM busybox\n")
    assert load(tmp_path, one(f"build: {build}")).services[0].build.dockerfile == expected


@pytest.mark.parametrize(("text", "seconds"), [("5m", 300), ("7d", 604_800), ("off", None), ("false", None), ("0", None)])
def test_sleep_after_is_a_duration_or_off(tmp_path: Path, text: str, seconds: int | None) -> None:
    assert web(tmp_path, f"x-formation: {{sleep_after: {text}}}").fields.get("sleep_after_s") == seconds


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("sleep_after: 8d", "expected 1s to"),
        ("sleep_after: 5m, job: true", "cannot sleep when idle, because it is a job"),
        ("sleep_after: 5m, gpus: A100", "cannot sleep when idle, because it has GPUs"),
    ],
)
def test_sleep_after_is_refused_where_it_cannot_work(tmp_path: Path, keys: str, message: str) -> None:
    assert message in text_of(errors(tmp_path, one(f"x-formation: {{{keys}}}")))


def test_host_networking_publishes_the_ports_in_expose(tmp_path: Path) -> None:
    service = web(tmp_path, "network_mode: host, expose: [8123, 53-54/udp, 80], ports: ['8080:80']")
    assert [(port.host_port, port.guest_port, port.transport) for port in service.fields["publish"]] == [
        *((8080, 80, "tcp"), (8123, 8123, "tcp"), (53, 53, "udp"), (54, 54, "udp"))
    ]


def test_a_shell_check_of_several_words_gets_a_warning(tmp_path: Path) -> None:
    assert "only the first" in text_of(load(tmp_path, one("healthcheck: {test: [CMD-SHELL, ls, /missing]}")).warnings)


def test_private_applies_to_hostnames_and_tcp_ports(tmp_path):
    routes = web(tmp_path, "x-formation: {hostname: a.b, tcp: [32000], private: true}").routes
    assert {route.key: route.is_private for route in routes} == {"a.b": True, "32000": True}


def test_the_redirect_to_https_is_recorded_only_if_the_file_sets_it(tmp_path):
    routes = [web(tmp_path, f"x-formation: {{hostname: a.b{option}}}").routes[0] for option in ("", ", https_redirect: false")]
    assert [route.redirects is False for route in routes] == [False, True]


def test_pre_start_hooks_are_jobs_between_a_service_and_its_dependencies(tmp_path: Path) -> None:
    hooks = "pre_start: [{command: migrate, environment: {B: hook}}, {image: tool, user: root}]"
    keys = f'{hooks}, environment: {{A: a, B: b}}, volumes: ["data:/data"], ports: ["80:80"], depends_on: [db]'
    services = {each.name: each for each in load(tmp_path, one(keys, "  db: {image: x}\nvolumes: {data: {}}")).services}
    assert list(services) == ["db", "web-pre-start-1", "web-pre-start-2", "web"]
    first, second = services["web-pre-start-1"], services["web-pre-start-2"]
    assert (first.image, second.image, first.private.env) == ("app", "tool", {"A": "a", "B": "hook"})
    assert "job" in first.fields
    assert not first.fields.get("publish")
    assert first.fields["guest"].shared == services["web"].fields["guest"].shared != ()
    assert Dependency(name="shop-web-pre-start-2", condition=Condition.COMPLETED) in services["web"].fields["depends_on"]
