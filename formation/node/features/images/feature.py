"""Images and the guests' kernel: building, importing, updating and sharing them."""

from __future__ import annotations

from functools import partial

from formation.core.clock import NS_PER_S
from formation.core.crypto.keys import KeyPair
from formation.node.feature import Feature
from formation.node.features.images.build import ImageBuildApi
from formation.node.features.images.gc_roots import image_needs
from formation.node.features.images.kernel import KernelApi
from formation.node.features.images.kernel_check import kernel_findings
from formation.node.features.images.kernels import kernel_problems
from formation.node.features.images.operations import ImageApi
from formation.node.features.images.relay import ImageRelay
from formation.node.identity import KEY_FILE_NAME
from formation.node.observability.prometheus import MetricSnapshot, counter, gauge
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.node.submit import IntentSubmitter
from formation.pack.kernel.store import KernelStore
from formation.pack.oci.origins import ImageOrigins
from formation.pack.service import PackService
from formation.supervision import Service
from formation.vmm.service import VmmService

IMAGES = gauge("formation_images", "Images stored on this node.")
IMAGE_BYTES = counter("formation_image_bytes_total", "Image bytes sent to and received from peers.", "direction")


def images_feature(
    local: LocalNode,
    key: KeyPair,
    pack: PackService,
    submitter: IntentSubmitter,
    relay: ImageRelay,
    kernel_store: KernelStore,
    vmm: VmmService,
    owners: OwnerSettings,
) -> Feature:
    """Declare the feature."""
    pack.set_needs(lambda digests: image_needs(local.state.view, local.node_id, digests))
    settings = local.settings
    origins = ImageOrigins(
        settings.data_dir / "images" / "origins", cache_dir=settings.cache_dir, mirrors=settings.registry_mirrors
    )
    work = (
        *ImageApi(local, pack, origins).routes(),
        *ImageBuildApi(local, pack, submitter, key, owners, origins).routes(),
        *KernelApi(local, vmm.kernels, kernel_store).routes(),
    )
    relay.serve_with(work)
    key_file = local.settings.data_dir / KEY_FILE_NAME
    set_up_s = key_file.stat().st_mtime if key_file.exists() else local.started_ns / NS_PER_S
    return Feature(
        name="images",
        tasks=[Service("image store", pack.run)],
        routes=[*work, *relay.routes()],
        problems=[partial(kernel_problems, local, vmm.kernels, kernel_store, set_up_s=set_up_s)],
        probes=[partial(kernel_findings, local, vmm.uses, vmm.kernels, kernel_store, runs_vms=bool(vmm.hypervisor_name))],
        metrics=[partial(_put_images, pack)],
    )


def _put_images(pack: PackService, snapshot: MetricSnapshot) -> None:
    images = pack.statistics()
    snapshot.put(IMAGES, images.image_count)
    snapshot.put_all(IMAGE_BYTES, {"sent": images.served_bytes, "received": images.pulled_bytes})
