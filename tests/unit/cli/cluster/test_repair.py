"""A machine that has lost its store, its key or its data disk, and the hints that tell users to move or remove a file."""

import fcntl
import json
import shutil
from types import SimpleNamespace

import pytest

from formation.cli.actions.identity import Identity
from formation.cli.cluster.join import _check_settings, _network_key_path, _stage_inviter
from formation.core.config import load_settings
from formation.core.crypto.keys import write_key_file
from formation.core.errors import FormationError, HostError
from formation.core.manifest import read_manifest
from formation.node.features.api.listeners import remove_stale_socket
from formation.node.features.cluster.state_repair import check_store
from formation.node.http.token import api_token
from formation.node.settings import node_settings
from formation.state.store.disk import DiskStore
from tests.unit.cli.cluster.test_state import export_file
from tests.unit.state import signed_values

CONFIG, MANIFEST = "config/formation/config.toml", "config/formation/network.toml"


@pytest.fixture
def data(run, home, monkeypatch):
    """The data directory of a machine after `init`."""
    monkeypatch.delenv("FORMATION_DATA")
    assert run("init", "--name", "attic", "--data-dir", "data").status == 0
    with (home / CONFIG).open("a") as file:
        file.write(f'api_socket = "{home}/none.sock"\n')
    return home / "data"


def start(home, *, is_earlier_release=False, **flags):
    """Do what `formation node` does with the store."""
    settings = load_settings({f"node.{name}": value for name, value in flags.items()})
    identity = Identity(settings, home / CONFIG)
    identity.check_key()
    check_store(node_settings(settings), has_run=identity.has_run())
    store = DiskStore(home / "data/state", has_spare=not is_earlier_release, segment_size_bytes=4096)
    store.open(read_manifest(home / MANIFEST).network_id)
    store.close()
    if not is_earlier_release:
        identity.note_start()


def start_again(run, home):
    assert run("cluster", "leave", "--force", "--yes").status == 0
    assert run("init").status == 0
    start(home)


@pytest.mark.parametrize("is_earlier_release", [False, True])
def test_a_node_without_its_disk_gets_a_new_identity_only_on_request(run, home, data, is_earlier_release):
    start(home, is_earlier_release=is_earlier_release)
    data.rename(home / "unmounted")
    with pytest.raises(HostError, match=r"node\.key is missing"):
        start(home, **({} if is_earlier_release else {"data_dir": str(data)}))
    for command in (("init",), ("join", "TOKEN"), ("state", "repair")):
        assert "formation cluster leave --force" in run(*command).err
    assert run("node", "--shut-down-guests").status == 0
    assert not data.exists()
    Identity(load_settings({"node.data_dir": "second"}), home / CONFIG).check_key()
    start_again(run, home)


def test_a_node_of_an_earlier_release_notices_the_loss_of_its_store(home, data):
    start(home, is_earlier_release=True)
    (data / "images/blobs").mkdir(parents=True)
    shutil.rmtree(data / "state")
    with pytest.raises(HostError, match="has run before"):
        start(home)


def test_a_restored_key_on_an_empty_disk_starts_no_second_history(run, home, data):
    assert json.loads(run("state", "repair", "-o", "json").out)["action"] == "none"
    start(home)
    shutil.rmtree(data / "state")
    (data / "state.spare").unlink()
    with pytest.raises(HostError, match="has run before"):
        start(home)
    assert "the whole state" in run("state", "repair", "--dry-run").out
    assert not (data / "state").exists()
    with (data / "lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert run("state", "repair").status == 6
    assert json.loads(run("state", "repair", "-o", "json").out)["action"] == "rejoin"
    start(home)


def test_a_voter_that_imports_into_a_lost_store_does_not_vote_at_once(run, home):
    (home / "export").write_bytes(export_file())
    (home / "net.toml").write_text(signed_values.MANIFEST.to_toml())
    write_key_file(home / "data/node.key", signed_values.KEYS[0])
    assert run("state", "import", "export", "--manifest", "net.toml").status == 0
    report = json.loads(run("state", "repair", "--manifest", "net.toml", "-o", "json").out)
    assert (report["action"], report["height"]) == ("rejoin", 1)


def test_changing_clusters_keeps_the_old_files(run, home, data):
    start(home)
    (home / "other.toml").write_text(signed_values.MANIFEST.to_toml())
    assert "cluster leave first" in run("init", "--manifest", "other.toml").err
    (data / "leaving.json").write_text("damaged")
    assert "remove it, then run formation cluster leave --force" in run("cluster", "leave").err
    (data / "leaving.json").unlink()
    assert run("cluster", "leave", "--force", "--yes").status == 0
    assert run("init", "--manifest", "other.toml").status == 0
    start(home)
    assert {"node.key", "state", "state.spare"} <= {path.name for path in data.glob("former/*/*")}


def test_a_store_of_the_demonstration_release_is_moved_away(run, home, data):
    (data / "state.db").touch()
    with pytest.raises(HostError) as caught:
        start(home)
    assert f"move {data}/state.db away" in caught.value.hint
    (data / "state.db").rename(home / "old")
    start_again(run, home)


@pytest.mark.parametrize("trouble", ["exists", "passphrase", "corrupt"])
def test_a_key_that_is_moved_away_returns_from_its_words(run, home, monkeypatch, trouble):
    path, before = home / "config/formation/account.key", run("key", "show", "-q").out
    assert "then delete it" in run("key", "backup", "words").err
    (home / "words").rename(home / "paper")
    if trouble == "exists":
        assert "rename the file and keep it" in run("key", "restore", "paper").err
    else:
        (home / "phrase").write_text("the right passphrase")
        assert run("key", "encrypt", "--passphrase-file", "phrase").status == 0
        (home / "phrase").write_text("a wrong passphrase")
        monkeypatch.setenv("FORMATION_PASSPHRASE_FILE", "phrase")
        if trouble == "corrupt":
            path.write_bytes(path.read_bytes()[:-9])
        assert "move the file away" in run("key", "decrypt").err
    path.rename(home / "away")
    assert run("key", "restore", "paper").status == 0
    assert run("key", "show", "-q").out == before != ""


def test_another_network_key_is_moved_away_or_unset_for_a_join(home, data):
    def check(key):
        cli = SimpleNamespace(settings=load_settings({"node.listen": ["/ip4/127.0.0.1/tcp/0"]}), config_file=home / CONFIG)
        token = SimpleNamespace(network_key=key)
        return _network_key_path(cli, token, _check_settings(cli, token, {}), {})

    path, config = home / "network.key", (home / CONFIG).read_text()
    path.write_text(f"/key/swarm/psk/1.0.0/\n/base16/\n{'ab' * 32}\n")
    path.chmod(0o600)
    (home / CONFIG).write_text(f'{config}network_key = "{path}"\n')
    for key, hint in ((b"k" * 32, "move that file away"), (None, "remove node.network_key")):
        with pytest.raises(FormationError) as caught:
            check(key)
        assert hint in caught.value.hint
    path.rename(home / "away")
    assert check(b"k" * 32) == path
    (home / CONFIG).write_text(config)
    assert check(None) is None


def test_damaged_contexts_are_moved_away(run, home):
    path = home / "config/formation/contexts.toml"
    path.write_bytes(b"[")
    assert "move the file away" in run("context", "list").err
    path.rename(home / "away")
    assert run("context", "list").status == 0


@pytest.mark.parametrize(("name", "use"), [("api.token", lambda path: api_token(path.parent)), ("sock", remove_stale_socket)])
def test_a_file_in_the_way_of_the_api_is_moved_away(tmp_path, name, use):
    (tmp_path / name).write_text("short")
    with pytest.raises(FormationError) as caught:
        use(tmp_path / name)
    assert "move the file" in caught.value.hint
    (tmp_path / name).rename(tmp_path / "away")
    use(tmp_path / name)


def test_a_damaged_list_of_inviters_is_removed(tmp_path):
    path, setup = tmp_path / "inviters", SimpleNamespace(stage=lambda _, path, text: path.write_text(text))
    path.write_bytes(b"x" * (1 << 22))
    with pytest.raises(FormationError) as caught:
        _stage_inviter(setup, path, signed_values.KEYS[0].public_key)
    assert "remove the file" in caught.value.hint
    path.unlink()
    _stage_inviter(setup, path, signed_values.KEYS[0].public_key)
    assert path.read_text().split() == [signed_values.KEYS[0].account_id]


def test_a_key_that_the_ingress_could_read_is_moved(home, data):
    path = home / "certificates/eab.key"
    path.parent.mkdir()
    path.write_text("a2V5")
    flags = {"ingress": True, "ingress_certificates": str(path.parent), "ingress_acme_eab_key_id": "id"}
    with pytest.raises(FormationError) as caught:
        start(home, **flags, ingress_acme_eab_key_file=str(path))
    assert "move the key file to another directory, and change that setting" in caught.value.hint
    start(home, **flags, ingress_acme_eab_key_file=str(path.rename(home / "eab.key")))
