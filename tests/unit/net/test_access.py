"""What a permission includes, and how a node advertises it."""

from formation.core.codec import encode
from formation.core.model.workload.host.access import describe_permission, is_covered, parse_permission
from formation.core.share import share_label
from formation.core.spec import LABEL_COUNT_MAX, LABEL_VALUE_LENGTH_MAX
from formation.core.spec.access import Kind, advertised_access
from formation.net.access import AllowedAccess
from formation.node.features.access.grants import Grant, with_denied
from formation.state.log.validate import NODE_EVENT_SIZE_MAX_BYTES
from formation.vmm.devices.folders.offers import OFFER_COUNT_MAX
from formation.vmm.devices.shares import OFFERED_COUNT_MAX

# The addresses, the capacity and the mesh's key.
OTHER_FIELDS_BYTES = 2048


def test_all_labels_at_their_limits_fit_into_the_nodes_record() -> None:
    access = AllowedAccess()
    access.replace({("ann", f"app{index}"): {"lan": None, "host": None, "/dev/ttyUSB0": 0} for index in range(2000)})
    labels = access.labels | {share_label(f"folder-{index:024x}", "ann"): "rw" for index in range(OFFER_COUNT_MAX)}
    labels |= {share_label(f"{index:036}", ""): "rw" for index in range(OFFERED_COUNT_MAX)}
    labels |= {f"{index:063}": "x" * LABEL_VALUE_LENGTH_MAX for index in range(LABEL_COUNT_MAX)}
    assert len(encode(labels)) + OTHER_FIELDS_BYTES <= NODE_EVENT_SIZE_MAX_BYTES
    assert advertised_access(labels, "ann", "app0") == Kind.CONNECT | Kind.DEVICE
    assert not advertised_access(labels, "bob", "app0")


def test_a_file_server_is_allowed_and_denied_with_all_of_its_ports() -> None:
    grant = Grant(allowed={"storage:nas:445": None, "storage:nas2:445": None})
    assert list(with_denied(grant, [parse_permission("storage:NAS")]).allowed) == ["storage:nas2:445"]
    assert not is_covered("storage:nas", grant.allowed)
    assert not is_covered("storage:nas:22", grant.allowed)
    assert "any of its ports" in describe_permission("storage:nas")
