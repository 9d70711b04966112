"""What the client reads from a VM's record."""

import msgspec

from formation.client.vms.condition import running_digest
from formation.core.spec.architectures import image_fields, placed_as
from tests.unit.core.test_spec import spec


def test_the_running_image_is_that_of_the_placement():
    images = {"amd64": "sha256:" + "1" * 64, "arm64": "sha256:" + "2" * 64}
    for name, digest in images.items():
        for fields in (image_fields(images), image_fields({name: digest})):
            assert running_digest(msgspec.to_builtins(placed_as(spec(**fields), name))) == digest
