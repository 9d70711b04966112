"""The client's side of long exports, and of imports with many keys."""

import json
from types import SimpleNamespace

import pytest

from formation.backup.keyring import SEALED_KEY_COUNT_MAX, Keyring, open_keyring, seal_keyring
from formation.client.backups import api
from formation.client.backups.files import VerifiedFile, sealed_to
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError
from tests.unit.backup.archives import OWNER, archive_of
from tests.unit.backup.points import KEYRING


@pytest.mark.parametrize("duration_s", [1, 700])
def test_a_fetch_that_outlasts_its_permit_resumes_with_a_new_one(monkeypatch, duration_s):
    times = iter(range(0, 10 * duration_s, duration_s))
    error = {"error": {"code": DeniedError.code, "message": "this node neither holds nor uses the set"}}
    responses = [json.dumps(error).encode() + b"\n", b'{"result": {}}\nfile']
    monkeypatch.setattr(api, "time", SimpleNamespace(monotonic=lambda: next(times)))
    monkeypatch.setattr(api.Backups, "_permit", lambda *_: b"")
    backups = api.Backups(SimpleNamespace(stream=lambda *_, **__: iter([responses.pop(0)])), None)
    point = ({"set_id": "vm-db"}, {"number": 1})
    if duration_s > api.RENEW_AFTER_S:
        assert b"".join(backups._begin_export(*point, {}, None)) == b"file"
    else:
        with pytest.raises(DeniedError):
            backups._begin_export(*point, {}, None)


def test_more_keys_than_fit_into_a_box_are_imported(tmp_path):
    keyrings, heir = [KEYRING, *(Keyring.generate() for _ in range(SEALED_KEY_COUNT_MAX))], KeyPair(b"h" * 32)
    data = archive_of(tmp_path, sealed_keys=tuple(seal_keyring(one, OWNER.public_key) for one in keyrings))
    file = VerifiedFile([data], OWNER, what="it")
    assert open_keyring(sealed_to(file.keyring, [OWNER.public_key, heir.public_key]), heir) == file.keyring
