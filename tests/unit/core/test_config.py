from __future__ import annotations

import os
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from formation.core.config import (
    SETTINGS,
    SOCKET_PATH_SIZE_MAX_BYTES,
    Value,
    check_socket_path,
    check_value,
    config_path,
    default_values,
    load_file,
    load_settings,
    merge_settings,
    settings_to_toml,
    with_settings,
)
from formation.core.errors import UsageError

HOME = {"HOME": "/home/ada"}
DEFAULTS = default_values(HOME, is_root=False)


def merged(
    flags: Mapping[str, Any] | None = None, env: Mapping[str, str] | None = None, file: Mapping[str, Any] | None = None
) -> dict[str, Value]:
    return merge_settings(flags=flags or {}, env=env or {}, file=file or {}, file_path="/etc/f.toml", defaults=DEFAULTS)


def test_flags_win_over_environment_over_file_over_default() -> None:
    """Each value records its origin."""
    name, env, file = "node.data_dir", {"FORMATION_DATA": "/env"}, {"node.data_dir": "/file"}
    assert merged({name: "/flag"}, env, file)[name] == Value("/flag", "flag")
    assert merged({name: None}, env, file)[name] == Value("/env", "env FORMATION_DATA")
    assert merged({}, {"FORMATION_DATA": ""}, file)[name] == Value("/file", "/etc/f.toml")
    assert merged()[name] == Value("/home/ada/.local/share/formation", "default")


def test_a_setting_without_a_variable_cannot_come_from_the_environment() -> None:
    assert merged(env={"": "other"})["node.name"] == Value("", "default")


def test_falsy_flag_counts_as_given() -> None:
    """Zero and the empty string are values. Only None means that a flag was not given."""
    found = merged({"node.vcpus": 0, "node.name": ""}, file={"node.vcpus": 4, "node.name": "a"})
    assert (found["node.vcpus"], found["node.name"]) == (Value(0, "flag"), Value("", "flag"))


def test_every_setting_has_a_valid_default() -> None:
    for is_root in (False, True):
        defaults = default_values(HOME, is_root=is_root)
        assert set(defaults) == set(SETTINGS)
        for name, value in defaults.items():
            assert check_value(name, value, where="default") == value


def test_variables_are_unique() -> None:
    names = [setting.env for setting in SETTINGS.values() if setting.env]
    assert len(set(names)) == len(names)


def test_root_defaults_follow_the_fhs() -> None:
    defaults = default_values(HOME, is_root=True)
    assert defaults["node.data_dir"] == "/var/lib/formation"
    assert defaults["node.cache_dir"] == "/var/cache/formation"
    assert defaults["node.api_socket"] == defaults["client.host"] == "/run/formation/node.sock"
    assert defaults["node.manifest"] == "/etc/formation/network.toml"
    assert config_path({"XDG_CONFIG_HOME": "/c"}, is_root=True) == Path("/c/formation/config.toml")


def test_user_defaults_are_under_the_home_directory() -> None:
    assert DEFAULTS["node.data_dir"] == "/home/ada/.local/share/formation"
    assert DEFAULTS["node.cache_dir"] == "/home/ada/.cache/formation"
    assert DEFAULTS["node.api_socket"] == "/home/ada/.local/share/formation/node.sock"
    assert DEFAULTS["client.account_key"] == "/home/ada/.config/formation/account.key"
    assert default_values({}, is_root=False)["node.data_dir"] == "/.local/share/formation"


def test_xdg_variables_override_default_directories() -> None:
    env = {"XDG_CONFIG_HOME": "/c", "XDG_DATA_HOME": "/d", "XDG_CACHE_HOME": "/k", "XDG_RUNTIME_DIR": "/r"}
    defaults = default_values(env, is_root=False)
    assert defaults["node.manifest"] == "/c/formation/network.toml"
    assert defaults["node.data_dir"] == "/d/formation"
    assert defaults["node.cache_dir"] == "/k/formation"
    assert defaults["client.host"] == "/r/formation/node.sock"


def test_the_configuration_file_can_be_named() -> None:
    """FORMATION_CONFIG also moves the files that default to the same directory."""
    env = {"FORMATION_CONFIG": "/x/y.toml", "XDG_CONFIG_HOME": "/c"}
    assert config_path(env, is_root=True) == Path("/x/y.toml")
    assert default_values(env, is_root=False)["client.account_key"] == "/x/account.key"


@pytest.mark.parametrize(
    ("name", "value", "message", "hint"),
    [
        ("node.nam", "x", "unknown setting node.nam", "did you mean node.name?"),
        ("zzzzzz", "x", "unknown setting zzzzzz", "known: client.host"),
        ("node.name", 1, "node.name must be text, not 1", "display name of the node"),
        ("node.name", ["a"], "node.name must be text", "display name of the node"),
        ("node.vcpus", "2", "node.vcpus must be an integer, not '2'", "vCPUs"),
        ("node.vcpus", 2.0, "node.vcpus must be an integer", "vCPUs"),
        ("node.vcpus", True, "node.vcpus must be an integer", "vCPUs"),
        ("node.vcpus", -1, "node.vcpus must not be negative", "vCPUs"),
        ("node.listen", "/ip4", "node.listen must be a list of strings", 'write listen = ["/ip4"]'),
        ("node.listen", [], "node.listen must be a list of strings", "multiaddrs"),
        ("node.listen", [1], "node.listen must be a list of strings", "multiaddrs"),
        ("node.hypervisor", "xen", "invalid value 'xen' for node.hypervisor", "one of: auto, qemu, cloud-hypervisor, none"),
    ],
)
def test_invalid_value_is_rejected(name: str, value: object, message: str, hint: str) -> None:
    """The error names the source, the setting and what is expected."""
    with pytest.raises(UsageError) as caught:
        check_value(name, value, where="here")
    assert caught.value.message.startswith(f"here: {message}")
    assert caught.value.hint.startswith(hint)


def test_invalid_environment_variable_is_named() -> None:
    with pytest.raises(UsageError, match=r"^\$FORMATION_LOG: invalid value 'loud' for node.log_level$"):
        merged(env={"FORMATION_LOG": "loud"})


def test_tuple_of_flags_becomes_a_list() -> None:
    assert check_value("node.listen", ("/ip4/127.0.0.1/tcp/1",), where="flag") == ["/ip4/127.0.0.1/tcp/1"]
    assert check_value("node.deny_peers", [], where="flag") == []


def test_a_file_gives_its_settings_by_dotted_name(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text('[node]\nname = "a"\nvcpus = 3\nlisten = ["/x"]\n[client]\nhost = "/s"\n')
    assert load_file(path) == {"node.name": "a", "node.vcpus": 3, "node.listen": ["/x"], "client.host": "/s"}


def test_missing_file_is_empty_unless_it_must_exist(tmp_path: Path) -> None:
    assert load_file(tmp_path / "c.toml") == {}
    with pytest.raises(UsageError, match=r"configuration file .* does not exist") as caught:
        load_file(tmp_path / "c.toml", must_exist=True)
    assert caught.value.hint == "create one with formation init"


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b'name = "a"', "key name is outside a section"),
        (b"[node]\nnam = 'a'", "unknown setting node.nam"),
        (b"[nod]\nname = 'a'", "unknown setting nod.name"),
        (b"[node]\nvcpus = 'a'", "node.vcpus must be an integer"),
        (b"[node", "invalid TOML"),
        (b"a = " + b"[" * 10_000, "invalid TOML"),
        (b"a = " + b"1" * 5_000, "invalid TOML"),
    ],
)
def test_broken_file_is_rejected_with_its_path_and_a_hint(tmp_path: Path, data: bytes, message: str) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(data)
    with pytest.raises(UsageError) as caught:
        load_file(path)
    assert caught.value.message.startswith(f"{path}: {message}")
    assert caught.value.hint


def test_directory_is_not_a_configuration_file(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"cannot read .*: Is a directory"):
        load_file(tmp_path)


def test_settings_are_loaded_from_all_sources(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text('[node]\nname = "a"\n')
    env = {"FORMATION_LOG": "debug", "HOME": str(tmp_path)}
    found = load_settings({"node.vcpus": 2}, env=env, config=path)
    assert found["node.vcpus"].origin == "flag"
    assert found["node.log_level"].origin == "env FORMATION_LOG"
    assert found["node.name"] == Value("a", str(path))
    assert found["node.disk_gib"].origin == "default"
    assert load_settings({}, env={"FORMATION_CONFIG": str(path)})["node.name"].value == "a"


@pytest.mark.parametrize("named_by", ["flag", "variable"])
def test_a_named_configuration_must_exist(tmp_path: Path, named_by: str) -> None:
    """A misspelled path must not silently give the defaults."""
    path = tmp_path / "no.toml"
    with pytest.raises(UsageError, match=r"configuration file .* does not exist"):
        load_settings(
            {}, env={} if named_by == "flag" else {"FORMATION_CONFIG": str(path)}, config=path if named_by == "flag" else None
        )


def test_environment_defaults_to_os_environ(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("FORMATION_CONFIG", raising=False)
    monkeypatch.setenv("FORMATION_LOG", "error")
    assert load_settings({})["node.log_level"].value == "error"


def test_printed_settings_can_be_loaded(tmp_path: Path) -> None:
    """This holds for any characters in the values."""
    awkward = 'a"b\\c\n\t\x7f\x01é😀#'
    found = merged({"node.name": awkward, "node.listen": ["/a", awkward], "node.vcpus": 3})
    path = tmp_path / "c.toml"
    path.write_text(settings_to_toml(found))
    assert load_file(path) == {name: entry.value for name, entry in found.items()}
    assert "# vCPUs offered to VMs; 0: twice the host's cores (flag)" in path.read_text()


def test_printed_settings_hide_newer_keys_from_older_clients() -> None:
    plain = tomllib.loads(settings_to_toml(merged({})))["node"]
    assert ("route_ports" in plain, "keep_awake" in plain) == (True, False)


def test_a_socket_path_has_a_limit() -> None:
    """The kernel's limit is 107 bytes, not characters."""
    path = Path("/" + "a" * (SOCKET_PATH_SIZE_MAX_BYTES - 1))
    assert check_socket_path(path) == path
    for long in (Path(f"{path}a"), Path("/" + "ü" * 60)):
        with pytest.raises(UsageError, match="is longer than 107 bytes"):
            check_socket_path(long)


def test_merge_does_not_change_os_environ() -> None:
    before = dict(os.environ)
    merged()
    assert dict(os.environ) == before


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_editing_settings_keeps_everything_else(newline: str) -> None:
    text = '# Mine.\n[node]  # here\nlisten = [\n  "/a",  # old\n]\nadmins = []\n\n# Next.\n[client]\nhost = "x"'
    changes = {"node.listen": ["/b"], "node.admins": None, "node.name": 'a"b', "node.bootstrap": None}
    edited = with_settings(text.replace("\n", newline), changes, where="f")
    assert (
        edited.replace("\r", "")
        == '# Mine.\n[node]  # here\nlisten = ["/b"]\nname = "a\\"b"\n\n# Next.\n[client]\nhost = "x"\n'
    )


def test_editing_adds_a_missing_section_and_refuses_an_inline_one() -> None:
    assert (
        with_settings('[client]\nhost = "x"\n', {"node.name": "a"}, where="f") == '[client]\nhost = "x"\n[node]\nname = "a"\n'
    )
    with pytest.raises(UsageError, match="cannot edit f"):
        with_settings('node = {name = "b"}\n', {"node.name": "a"}, where="f")
