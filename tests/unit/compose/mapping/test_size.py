"""What a service's limits and reservations become."""

import pytest

from formation.core.spec import VmSpec
from formation.core.spec.size_text import describe_size
from tests.unit.compose.mapping.apps import errors, load, one, text_of, web


def spec_of(service):
    return VmSpec(**{"image": "", "image_name": "", "disk_gib": 1} | dict(service.fields))


def resources(**parts):
    return "deploy: {resources: {" + ", ".join(f"{name}: {{{text}}}" for name, text in parts.items()) + "}}"


@pytest.mark.parametrize(
    ("keys", "size", "text"),
    [
        ("init: true", (1, 512), "CPU and memory as needed (reserves 0.02 vCPUs, 128MiB)"),
        ("x-formation: {sleep_after: 1m}", (1, 512), "CPU and memory as needed (reserves 0.02 vCPUs, 64MiB)"),
        ("cpus: 0.1", (1, 512), "0.1 vCPUs, memory as needed (reserves 128MiB)"),
        ("cpus: 0.0001", (1, 512), "0.01 vCPUs, memory as needed (reserves 128MiB)"),
        ("cpus: 1.5, mem_limit: 1g", (2, 1152), "1.5 vCPUs, 1.1GiB"),
        ("cpu_quota: 25000, mem_limit: 32m", (1, 256), "0.25 vCPUs, 256MiB"),
        ("cpus: 2, mem_limit: 1g, mem_reservation: 256m", (2, 1152), "2 vCPUs, 1.1GiB (reserves 384MiB)"),
        ("mem_reservation: 2g", (1, 2176), "CPU and memory as needed (reserves 0.02 vCPUs, 2.1GiB)"),
        (resources(reservations="cpus: 1.5"), (2, 512), "CPU and memory as needed (reserves 1.5 vCPUs, 128MiB)"),
        (
            resources(limits="cpus: 2", reservations="cpus: 0.5"),
            (2, 512),
            "2 vCPUs, memory as needed (reserves 0.5 vCPUs, 128MiB)",
        ),
        ("cpus: 0.1, mem_limit: 32m, x-formation: {cpus: 2, memory: 1GiB}", (2, 1024), "2 vCPUs, 1GiB"),
        ("gpus: all, x-formation: {gpus: RTX5090}", (1, 4096), "CPU as needed, 4GiB (reserves 0.02 vCPUs)"),
    ],
)
def test_a_service_reserves_little_unless_its_file_says_more(tmp_path, keys, size, text):
    spec = spec_of(web(tmp_path, keys))
    assert ((spec.vcpus, spec.memory_mib), describe_size(spec)) == (size, text)


def test_a_size_at_the_top_level_is_fixed(tmp_path):
    assert describe_size(spec_of(web(tmp_path, "init: true", "x-formation: {cpus: 2, memory: 1GiB}"))) == "2 vCPUs, 1GiB"


@pytest.mark.parametrize("keys", ["cpus: 1e9", "mem_reservation: 900000g", resources(reservations="cpus: 500")])
def test_an_impossible_size_is_refused(tmp_path, keys):
    assert "more than a service can have" in text_of(errors(tmp_path, one(keys)))


@pytest.mark.parametrize(
    ("keys", "hint"),
    [
        ("image: itzg/minecraft-server, environment: {MEMORY: 4G}", "add `mem_reservation: 5g`"),
        ("image: app, environment: {ES_JAVA_OPTS: -Xms1g -Xmx8192m}", "add `mem_reservation: 9g`"),
        ("image: app, command: java -Xmx6G -jar app.jar, mem_reservation: 5g", "add `mem_reservation: 7g`"),
        ("image: app, command: java -Xmx1g -jar app.jar, mem_limit: 1g", "raise the limit to 2g"),
        ("image: itzg/minecraft-server, environment: {MEMORY: 4G}, mem_reservation: 5g", ""),
        ("image: itzg/minecraft-server, environment: {MEMORY: 75%, MAX_MEMORY: ''}", ""),
        ("image: app, environment: {MEMORY: 8G, JAVA_OPTS: -Xmx3g -Xmn9g}", ""),
        ("image: app, command: java -Xmx8g -jar app.jar, x-formation: {memory: 10GiB}", ""),
    ],
)
def test_a_java_heap_beyond_the_memory_gets_a_warning(tmp_path, keys, hint):
    warnings = load(tmp_path, f"services: {{web: {{{keys}}}}}").warnings
    assert [each.hint for each in warnings if "Java heap" in each.message] == [hint] * bool(hint)
