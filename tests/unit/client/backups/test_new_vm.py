"""A new VM from a stored configuration."""

import pytest
from msgspec.structs import replace

from formation.client.backups.new_vm import Surroundings, plan_new_vm
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, UsageError
from formation.core.model.copies import PointRef
from formation.core.model.secret import Secret, Secrets, encode_secrets
from formation.core.scaling import Scaling
from formation.core.share import SHARE_LABEL_PREFIX, ShareSpec, access_label
from formation.core.spec import PortMap, VolumeSpec
from tests.unit.backup.archives import SPEC

SET_ID = "vm-" + "a" * 16
NODE, GONE = KeyPair(b"1" * 32).node_id, KeyPair(b"2" * 32).node_id
LABELS = {"region": "eu", SHARE_LABEL_PREFIX + "media": access_label(is_read_only=True)}
ORIGINAL = {"vm_id": SET_ID, "owner": "me", "spec": {"name": "db", "publish": [[80, "tcp", 8080]]}}


def plan(*, secrets=b"", name="copy", vms=(), restriction=None, set_only_on=(), **stored):
    return plan_new_vm(
        replace(SPEC, **stored),
        secrets,
        backups={"set_id": SET_ID, "name": "db", "owner": "me", "only_on": set_only_on},
        point={"number": 3, "image": SPEC.image},
        name=name,
        only_on=restriction,
        around=Surroundings(
            nodes=[
                {
                    "node_id": NODE,
                    "name": "n1",
                    "labels": LABELS,
                    "hypervisor": "qemu/tcg",
                    "version": "0.2.0",
                    "live": True,
                    "capacity": {},
                }
            ],
            vms=vms,
            networks={"front"},
        ),
    )


def test_what_fits_is_kept():
    kept = {"publish": (PortMap(80, "tcp", 8080),), "require": {"region": "eu"}, "networks": ("front",), "only_on": (NODE,)}
    secrets = (Secret("TOKEN", b"x"),)
    planned = plan(secrets=encode_secrets(Secrets(account="old", salt=bytes(32), secrets=secrets)), apart="a", **kept)
    assert (planned.changes, planned.secrets) == ((), secrets)
    assert planned.request.spec == replace(
        SPEC, name="copy", desired="stopped", from_point=PointRef(SET_ID, 3), apart="a", **kept
    )


def test_what_clashes_or_is_missing_is_changed_and_reported():
    media, other = ShareSpec(name="media", path="/m"), ShareSpec(name="other", path="/o")
    planned = plan(
        vms=[ORIGINAL],
        publish=(PortMap(80, "tcp", 8080), PortMap(81, "tcp", 8081)),
        shares=(media, other),
        require={"node": "attic"},
        networks=("front", "back"),
        apart="a",
        secrets=b"",
    )
    spec = planned.request.spec
    assert [port.host_port for port in spec.publish] == [0, 8081]
    assert (spec.shares, spec.require, spec.apart, planned.new_networks) == ((media,), {}, "", ("back",))
    assert len(planned.changes) == 5


def test_a_restriction_is_never_dropped_silently():
    with pytest.raises(ConflictError, match="not in this cluster"):
        plan(only_on=(GONE,))
    assert plan(only_on=(GONE,), restriction=()).request.spec.only_on == ()
    assert plan(set_only_on=(NODE,)).request.spec.only_on == (NODE,)
    with pytest.raises(ConflictError, match="restricted to named nodes"):
        plan(set_only_on=(NODE,), restriction=())


def test_an_invalid_configuration_or_a_taken_name_is_rejected():
    for invalid in ({"env": {"A=": ""}}, {"secrets": b"rubbish"}, {"vcpus": 0}):
        with pytest.raises(UsageError, match="point 3 of db has an invalid configuration"):
            plan(**invalid)
    with pytest.raises(ConflictError, match="already exists"):
        plan(name="db", vms=[ORIGINAL])


def test_a_named_volume_becomes_an_ordinary_one_with_a_warning():
    planned = plan(volumes=(VolumeSpec(name="data", size_gib=1, path="/data"),), named_volumes=("data",))
    assert (planned.request.spec.named_volumes, len(planned.request.spec.volumes)) == ((), 1)
    assert "not the named volume" in planned.changes[0]


def test_a_replica_becomes_a_single_vm():
    spec = plan(scaling=Scaling(service="db", replicas_min=2, replicas_max=2), name="db-copy", replica=1).request.spec
    assert (spec.scaling, spec.replica) == (None, 0)
