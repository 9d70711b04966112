"""A set that cannot be resealed stops neither the others nor a rotation."""

from types import SimpleNamespace

from formation.backup.keyring import Keyring, seal_keyring
from formation.cli.account import reseal
from formation.client.keystore import Signer
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError
from formation.core.model.copies import BackupSet

OLD, NEW = KeyPair(b"o" * 32), KeyPair(b"n" * 32)


def test_a_rejected_set_is_reported_and_the_others_are_resealed(monkeypatch):
    boxes, warnings = (seal_keyring(Keyring.generate(), OLD.public_key),), []
    sets = [BackupSet(set_id=name, owner=OLD.account_id, name=name, sealed_keys=boxes) for name in ("full", "web")]

    def submit(_client, _signer, set_id, _event):
        if set_id == "full":
            raise ConflictError("the quota is used up")

    account = {"key": NEW.public_key.hex(), "recovery_key": ""}
    monkeypatch.setattr(reseal, "Client", lambda *_, **__: SimpleNamespace(fetch=lambda *_: account))
    monkeypatch.setattr(reseal, "list_sets", lambda _: sets)
    monkeypatch.setattr(reseal, "list_apps", lambda *_: ())
    monkeypatch.setattr(reseal, "_submit", submit)
    cli = SimpleNamespace(address=None, out=SimpleNamespace(warn=warnings.append))
    assert reseal.reseal_backups(cli, Signer(OLD.account_id, NEW), [OLD]) == (1, ["full"])
    assert warnings == ["cannot reseal the backups of full: the quota is used up"]
