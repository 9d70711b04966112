"""A report keeps the cause of a failure, and loses its names and addresses."""

import socket

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.cli.selftest.anonymous import HIDDEN, anonymous, local_names
from formation.core.config import load_settings


@pytest.mark.parametrize(
    ("text", "private"),
    [
        ("Could not connect to vault:3142 (192.168.7.2). - connect (111: Connection refused)", "vault 192 168"),
        ("Temporary failure resolving 'vault'", "vault"),
        ("Failed to fetch http://bob:pw@vault/debian?key=k3y, and vault is down", "bob pw vault k3y"),
        ("cannot reach [fd12::1]:80, fd00:: or fe80::1%eth0", "fd12 fd00 fe80 eth0"),
        ("no carrier on 52:54:00:ab:cd:ef", "52 ab"),
        ("unable to resolve host dhcp-192-168-0-66 or ip-1-2-3-4", "192 3-4"),
        ("no carrier on enx525400abcdef, ab-cd-ef-52-54-00", "5254 cd-ef"),
        ("vault.example.org rejects bob@example.org", "vault bob example"),
        ("disk error at /mnt/Anna Smith/cache: No space left", "mnt Anna Smith"),
        ("ATTIC, anna's machine attic-2, has no user müller", "ATTIC anna attic müller"),
        ("disk 3f2b8c1e-0d4a-4c5e-9b7f-1a2b3c4d5e6f of 12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq", "3f2b 12D3"),
    ],
)
def test_names_and_addresses_are_left_out(text, private):
    cleaned = anonymous(text, {"anna", "attic"})
    assert [word for word in private.split() if word in cleaned] == []


@pytest.mark.parametrize(
    "text",
    [
        "cannot open /dev/kvm: Permission denied; set node.accelerator, or run formation selftest --report FILE",
        "the volume's file is wrong: it has 0 bytes in place of 262144 (QEMU 7.2.22, 256KiB, 1.5s)",
        "qemu-system-x86_64 and mke2fs fail on ext4 (x86-64, IPv6)",
    ],
)
def test_a_cause_stays(text):
    assert anonymous(text, {"anna"}) == text


@given(st.text(), st.ip_addresses(), st.text())
def test_no_surrounding_text_protects_an_address(before, address, after):
    assert str(address) not in anonymous(f"{before}{address}{after}", ())


def test_the_names_are_those_of_the_machine_the_node_and_its_directories():
    settings = load_settings({"node.name": "cellar", "node.data_dir": "/mnt/Anna Smith/formation"})
    text = f"{socket.gethostname()} cellar Smith formation"
    assert anonymous(text, local_names(settings)) == f"{HIDDEN} {HIDDEN} {HIDDEN} formation"


@pytest.mark.parametrize("word", ["anna-nas-b", "anna-nas_backup", "Anna", "anna2", "nas0", "jo's"])
def test_a_word_that_is_made_from_a_name_is_left_out(word):
    settings = load_settings({"node.name": "anna-nas", "node.data_dir": "/srv/jo-disk/formation"})
    assert anonymous(word, local_names(settings)) == HIDDEN
