"""The configuration file stays readable for clients that are older than its settings."""

import json
import tomllib

import pytest

from formation.cli.actions.setup import NEW_NODE_SETTINGS
from formation.cli.node.config_upgrade import upgrade_config
from formation.client import connect
from formation.core.config import SETTINGS, load_file, with_settings
from formation.core.errors import UsageError

FIRST_RELEASE_SETTING_COUNT = 53
OF_0_3_0 = '# Mine.\n[node]\nmdns = "on"\nroute_ports = "on"\nbootstrap = [\n  "/a",\n]\n[client]\nhost = "/s"\n'


@pytest.fixture
def path(tmp_path):
    return tmp_path / "config.toml"


def seen_by_older_clients(text):
    """They reject an unknown key, but not an empty table."""
    return {name: table for name, table in tomllib.loads(text).items() if table}


def rewrite(path, *, is_sorted=False, **changes):
    """Do what a script does with a TOML library."""
    tables = tomllib.loads(path.read_text())
    tables["node"] |= changes
    lines = []
    for name in sorted(tables) if is_sorted else tables:
        lines += [f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in tables[name].items()), ""]
    path.write_text("\n".join(lines))


def test_every_new_setting_names_its_release():
    assert len([each for each in SETTINGS.values() if not each.since]) == FIRST_RELEASE_SETTING_COUNT


def test_an_older_client_sees_only_its_own_settings_on_a_new_node(path):
    written = NEW_NODE_SETTINGS | {"node.bootstrap": ["/a"]}
    path.write_text(text := with_settings("", written, where="f"))
    assert seen_by_older_clients(text) == {"node": {"mdns": "on", "public_address": "lan"}}
    assert load_file(path) == written
    assert with_settings(text, written, where="f") == text
    assert with_settings(text, dict.fromkeys(written), where="f") == "[node]\n"
    path.write_text(f'{text}route_ports = "off"\n')
    assert load_file(path)["node.route_ports"] == "off"


def test_the_file_of_an_earlier_release_keeps_its_values_and_mode(path):
    path.write_text(OF_0_3_0)
    path.chmod(0o664)
    before = load_file(path)
    upgrade_config(path)
    assert seen_by_older_clients(path.read_text()) == {"node": {"mdns": "on"}, "client": {"host": "/s"}}
    assert (load_file(path), path.stat().st_mode & 0o777) == (before, 0o664)


@pytest.mark.parametrize("line", ['route_ports = "off"\n', 'bootstrap = ["/b"]\n'])
def test_a_script_can_remove_the_line_that_it_has_added(path, line):
    path.write_text(with_settings("", NEW_NODE_SETTINGS, where="f") + line)
    upgrade_config(path)
    path.write_text(path.read_text().replace(line, ""))
    assert load_file(path) == NEW_NODE_SETTINGS


@pytest.mark.parametrize("is_sorted", [False, True])
def test_the_versioned_settings_outlast_a_toml_library(path, is_sorted):
    written = NEW_NODE_SETTINGS | {"node.bootstrap": ["/a"]}
    path.write_text(with_settings("", written, where="f"))
    rewrite(path, is_sorted=is_sorted, name="attic", route_ports="off")
    wanted = written | {"node.name": "attic", "node.route_ports": "off"}
    assert load_file(path) == wanted
    assert "bootstrap" not in with_settings(path.read_text(), {"node.bootstrap": None}, where="f")
    upgrade_config(path)
    assert (load_file(path), '#since 0.2.0: bootstrap = ["/a"]' in path.read_text()) == (wanted, True)


def test_the_copy_follows_the_owners_edits_of_the_versioned_lines(path):
    text = with_settings("", {"node.route_ports": "on", "node.mdns": "on"}, where="f")
    path.write_text("".join(line for line in text.splitlines(keepends=True) if not line.startswith("#since")))
    assert load_file(path) == {"node.mdns": "on"}
    path.write_text(text.replace('route_ports = "on"', 'route_ports = "off"'))
    upgrade_config(path)
    rewrite(path)
    assert load_file(path)["node.route_ports"] == "off"


def test_a_file_of_0_4_0_gets_its_copy_and_a_damaged_copy_is_ignored(path):
    path.write_text('[node]\n#since 0.3.0: route_ports = "on"\n')
    upgrade_config(path)
    rewrite(path)
    assert load_file(path) == {"node.route_ports": "on"}
    path.write_text("[since-_x-yz]\n[node]\n")
    assert load_file(path) == {}


def test_a_read_only_file_is_left_alone(path):
    path.write_text(OF_0_3_0)
    path.chmod(0o444)
    upgrade_config(path)
    assert path.read_text() == OF_0_3_0


@pytest.mark.parametrize("text", ["[node]\nfuture = 1", '[node]\nhypervisor = "future"', "#since 9.0.0: future = 1"])
def test_only_the_node_rejects_a_future_setting(path, monkeypatch, text):
    path.write_text(f'[client]\nhost = "{path.parent}/s"\n{text}\n')
    monkeypatch.setenv("FORMATION_CONFIG", str(path))
    with connect(), pytest.raises(UsageError, match="future"):
        load_file(path)
