"""Which services run in the app VM, and the settings of that VM and of its containers."""

import pytest

from formation.compose.history import History
from formation.core.model.workload.container import ContainerOptions, Hook
from tests.unit.compose.mapping.apps import errors, load, one, text_of, web

WHOLE = "x-formation: {vm: shared}\n"
SHARES = 'volumes: ["v:/data"]'


def two(first, second="", top="vm: own"):
    return one(first, f"  db: {{image: app, {second}}}\nvolumes: {{v: {{}}, w: {{}}}}\nx-formation: {{{top}}}\n")


def reasons(app):
    return {each.name: each.grouping.reason for each in app.services if each.container}


@pytest.mark.parametrize(
    ("first", "second", "why"),
    [
        (SHARES, SHARES, "it shares v with db"),
        (f"{SHARES}, x-formation: {{memory: 1GiB}}", SHARES, "it shares v with db"),
        (f"{SHARES}, scale: 2", SHARES, "it shares v with db"),
        ("network_mode: 'service:db'", "", "its network_mode is that of db"),
        ("pid: 'container:pg'", "container_name: pg", "its pid is that of db"),
        ("ipc: 'container:shop-db-1'", "ipc: shareable", "its ipc is that of db"),
        ("volumes_from: [db]", "", "it mounts the volumes of db"),
    ],
)
def test_services_that_share_are_containers(tmp_path, first, second, why):
    app = load(tmp_path, two(first, second))
    assert (reasons(app).keys(), reasons(app)["web"], app.warnings, app.networks) == ({"web", "db"}, why, (), ("shop",))


@pytest.mark.parametrize(
    "setting", ["vm: own", "replicas: 2", "gpus: A100", "memory: 1GiB", "only_on: a", "copies: 2", "sleep_after: 1m"]
)
def test_a_service_with_its_own_settings_gets_its_own_vm(tmp_path, setting):
    app = load(tmp_path, two(f"x-formation: {{{setting}}}", top="vm: shared"))
    assert reasons(app).keys() == {"db"}
    assert app.services[0].grouping.reason


def test_services_that_cannot_share_a_vm_get_a_file_server(tmp_path):
    beside_older = load(tmp_path, two(SHARES, SHARES)).with_history(History(nodes_without_app_vms=("old",)))
    for app in (beside_older, load(tmp_path, two(f"{SHARES}, x-formation: {{replicas: 1..2}}", SHARES))):
        assert (app.app_vm, app.services[0].name) == (None, "shared-files")


@pytest.mark.parametrize(
    ("first", "second", "why"),
    [
        (f"{SHARES}, x-formation: {{vm: own}}", SHARES, "because it shares v with db, but cannot because it sets"),
        (
            "pre_stop: [{command: x}], x-formation: {gpus: A100}",
            "",
            "because it has pre_stop hooks, but cannot because it has a GPU",
        ),
        (f"{SHARES}, x-formation: {{replicas: 1..2}}", "", "its replicas share a volume, but cannot because it scales"),
        ("pid: 'container:shop-db-1'", "depends_on: [web]", "db must start first"),
        ("network_mode: 'service:db', ports: [80]", "", "move them to db"),
    ],
)
def test_a_conflict_names_both_causes(tmp_path, first, second, why):
    assert why in text_of(errors(tmp_path, two(first, second)))


def test_replicas_share_a_named_volume_unless_they_are_a_database(tmp_path):
    text = two(f"{SHARES}, scale: 2")
    assert reasons(load(tmp_path, text)) == {"web": "its replicas share a volume"}
    assert "they would corrupt" in text_of(errors(tmp_path, text.replace("image: app", "image: postgres")))


def test_the_app_vm_gets_the_strictest_settings(tmp_path):
    first = f"{SHARES}, x-formation: {{only_on: [a, b], copies: 0, failover: 1m}}"
    text = two(first, f"{SHARES}, x-formation: {{only_on: [b, c]}}", "sleep_after: 1m, file_server: {memory: 1GiB}")
    app = load(tmp_path, text)
    fields = app.app_vm.fields
    assert (fields["copies"].count, fields["failover_s"], fields["sleep_after_s"], fields["memory_mib"]) == (0, 60, 60, 1024)
    assert {each.fields["only_on"] for each in (app.app_vm, *app.services)} == {("b",)}
    fields = load(tmp_path, two(first, 'volumes: ["v:/data", "w:/own"]')).app_vm.fields
    assert (fields["copies"].count, fields["failover_s"]) == (1, 0)
    assert "db stays awake" in text_of(load(tmp_path, two(f"{SHARES}, x-formation: {{sleep_after: 1m}}", SHARES)).warnings)


def test_a_later_setting_of_a_container_applies_to_its_app_vm_or_gets_a_warning(tmp_path):
    deployed, db = History(containers=frozenset({"web", "db"})), f"{SHARES}, x-formation: {{failover: 1m}}"
    app = load(tmp_path, two("", db, "")).with_history(deployed)
    assert (len(reasons(app)), app.app_vm.fields["failover_s"], app.warnings) == (2, 60, ())
    app = load(tmp_path, two('volumes: ["w:/own"]', db, "")).with_history(deployed)
    assert "its failover has no effect" in text_of(app.warnings)


def test_a_container_gets_the_options_of_docker(tmp_path):
    keys = (
        "mem_limit: 50m, pids_limit: 9, tty: true, stdin_open: true, cap_add: [CAP_sys_time], cap_drop: [all], "
        "security_opt: ['no-new-privileges:true', seccomp=unconfined], tmpfs: ['/t:size=1m,mode=700,exec'], "
        "volumes: ['v:/data:nocopy'], post_start: [{command: [a, b], user: app}]"
    )
    service = web(tmp_path, keys, WHOLE + "volumes: {v: {}}")
    assert service.private.post_start == (Hook(command=("a", "b"), user="app"),)
    assert service.container == ContainerOptions(
        memory_limit_mib=50,
        process_count_max=9,
        has_terminal=True,
        has_open_input=True,
        added_capabilities=("SYS_TIME",),
        dropped_capabilities=("ALL",),
        may_gain_privileges=False,
        has_seccomp=False,
        tmpfs_options={"/t": "mode=700,exec"},
        unfilled_paths=("/data",),
    )


def test_the_top_level_memory_limits_each_container(tmp_path):
    assert web(tmp_path, "", "x-formation: {vm: shared, memory: 1GiB}").container.memory_limit_mib == 1024


def test_a_container_can_have_more_than_eight_volumes(tmp_path):
    assert len(web(tmp_path, f"volumes: {[f'/{number}' for number in range(12)]}", WHOLE).fields["volumes"]) == 12
