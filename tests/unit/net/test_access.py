"""A node can always advertise its apps' permissions."""

from formation.core.codec import encode
from formation.core.share import share_label
from formation.core.spec import LABEL_COUNT_MAX, LABEL_VALUE_LENGTH_MAX
from formation.core.spec.access import Kind, advertised_access
from formation.net.access import AllowedAccess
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
