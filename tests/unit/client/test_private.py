"""Encoding and checking a service's private configuration and guest options."""

from __future__ import annotations

import random
from typing import Any

import pytest

from formation.backup.attachment import Attachment, encode_attachment
from formation.backup.cipher import Cipher
from formation.backup.index import Root, decrypt_root, encrypt_root
from formation.backup.keyring import Keyring
from formation.client.keystore import Signer
from formation.client.vms.private import change_secrets, encode_private, private_digest
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError, UsageError
from formation.core.model.guest_path import check_volume_path, is_plain_guest_path
from formation.core.model.secret import Secret, parse_secrets
from formation.core.model.workload import private
from formation.core.model.workload.guest import GuestOptions, Tmpfs, check_guest_options
from formation.core.model.workload.private import PrivateConfig, PrivateFile, check_private
from tests.unit.vmm.fakes import record

KEY = KeyPair(b"u" * 32)
SIGNER = Signer(KEY.account_id, KEY)


def test_the_digest_depends_on_the_key_the_label_and_the_content_only() -> None:
    def digest(env: dict[str, str], *, signer: Signer = SIGNER, label: str = "shop/db") -> str:
        return private_digest(encode_private(PrivateConfig(env=env), signer, label=label))

    first = digest({"A": "1", "B": ""})
    assert first == digest({"B": "", "A": "1"})
    rotated = Signer(KEY.account_id, KeyPair(b"r" * 32))
    others = (digest({"A": "2", "B": ""}), digest({"A": "1", "B": ""}, label="x"), digest({"A": "1", "B": ""}, signer=rotated))
    assert first not in others
    assert digest({}) == ""


def test_the_largest_configuration_fits_the_secrets_and_a_backup_point() -> None:
    rng, file_size_bytes = random.Random(1), private.FILES_SIZE_MAX_BYTES // private.FILE_COUNT_MAX
    value_size_bytes = private.VARIABLES_SIZE_MAX_BYTES // private.VARIABLE_COUNT_MAX - 8
    config = PrivateConfig(
        env={f"v.{number:04}": "x" * value_size_bytes for number in range(private.VARIABLE_COUNT_MAX)},
        files=tuple(
            PrivateFile(path=f"/{number:03}".ljust(512, "p"), content=rng.randbytes(file_size_bytes), uid=2**31, gid=2**31)
            for number in range(private.FILE_COUNT_MAX)
        ),
        args=("a" * 63,) * private.WORD_COUNT_MAX,
        health_command=("h" * (private.HEALTH_COMMAND_SIZE_MAX_BYTES - 1),),
    )
    data = encode_private(config, SIGNER, label="shop/db")
    assert (parse_secrets(data).private, parse_secrets(data).named) == (config, ())
    cipher, root = Cipher(Keyring(((1, b"k" * 32),))), Root((), encode_attachment(Attachment(record().spec, data)))
    assert decrypt_root(cipher, encrypt_root(cipher, root)) == root


def file(path: str, **fields: Any) -> PrivateFile:
    return PrivateFile(path=path, **{"content": b"hunter2"} | fields)


@pytest.mark.parametrize(
    "config",
    [
        PrivateConfig(env={"A=hunter2": ""}),
        PrivateConfig(env={"": "hunter2"}),
        PrivateConfig(env={"A": "hunter2\0"}),
        PrivateConfig(env={"A": "hunter2\udc80"}),
        PrivateConfig(env={"A": "hunter2" * 20_000}),
        PrivateConfig(env={f"A{number}": "hunter2" for number in range(1501)}),
        PrivateConfig(args=("hunter2\0",)),
        PrivateConfig(health_command=("hunter2" * 2000,)),
        PrivateConfig(files=(file("/a"), file("/a"))),
        PrivateConfig(files=(file("/a", mode=-1),)),
        PrivateConfig(files=(file("/a", uid=2**32),)),
        PrivateConfig(files=(file("/a", content=b"hunter2" * 150_000),)),
        *(PrivateConfig(files=(file(path),)) for path in ("a", "/", "/a/../b", "/a/", "/proc/x", "/run/formation/init")),
    ],
)
def test_an_invalid_configuration_is_rejected_without_its_values(config: PrivateConfig) -> None:
    with pytest.raises(UsageError) as caught:
        check_private(config)
    assert "hunter2" not in repr((caught.value.message, caught.value.hint, caught.value.__cause__, config))


@pytest.mark.parametrize(
    "options",
    [
        GuestOptions(hostname="a\nb"),
        GuestOptions(extra_hosts=(("a b", "192.0.2.1"),)),
        GuestOptions(extra_hosts=(("a", "host-gateway"),)),
        GuestOptions(extra_hosts=(("a", "fe80::1%\n192.0.2.1 b"),)),
        GuestOptions(sysctls={"net/../../x": "1"}),
        GuestOptions(sysctls={"net.core.somaxconn": "1\0"}),
        GuestOptions(groups=("a\0b",)),
        GuestOptions(tmpfs=(Tmpfs(path="/dev"),)),
        GuestOptions(tmpfs=(Tmpfs(path="/tmp", size_mib=-1),)),
        GuestOptions(stop_signal=65),
    ],
)
def test_invalid_guest_options_are_rejected(options: GuestOptions) -> None:
    with pytest.raises(UsageError):
        check_guest_options(options)


def test_volumes_may_have_paths_that_the_first_release_rejects() -> None:
    for path in ("/run/mysqld", "/media/TV Shows", "/données/$(x)"):
        assert not is_plain_guest_path(check_volume_path(path, what="volume"))
    for path in ("/", "/run", "/run/formation/x", "/run/secrets", "/dev/shm", "/a\nb", "/a/../run"):
        with pytest.raises(UsageError):
            check_volume_path(path, what="volume")


class ForgingNode:
    """A node that answers a change itself, although it cannot read it."""

    def fetch(self, _: object) -> dict[str, Any]:
        return {"network": {"id": "00" * 32}}

    def post_secrets_change(self, *_: object) -> tuple[str, bytes]:
        return "sha256:" + "1" * 64, bytes(32)


def test_a_forged_digest_is_rejected() -> None:
    spec = {"name": "db", "secrets": "sha256:" + "0" * 64, "only_on": [KEY.node_id]}
    vm = {"vm_id": "vm-" + "a" * 16, "owner": KEY.account_id, "spec": spec, "placement": None}
    with pytest.raises(DeniedError, match="did not come from"):
        change_secrets(ForgingNode(), SIGNER, vm, put=(Secret("A", b"1"),))  # type: ignore[arg-type]
