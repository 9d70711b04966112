"""An assembled node. Only the wiring and the tests see all of it; a feature gets the parts that it names."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from formation.core.crypto.keys import KeyPair
from formation.node.advertise import Advertiser
from formation.node.dispatch import Dispatch
from formation.node.feature import Feature
from formation.node.features.api.app import Application, make_api, serve_forwarded
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.features.cluster.trial_period import TrialKeeper
from formation.node.features.dashboard.server import Dashboard
from formation.node.features.guest.attach import Attach
from formation.node.features.home_address.service import HomeAddresses
from formation.node.features.images.relay import ImageRelay
from formation.node.features.notifications.notifier import Notifier
from formation.node.features.process.diagnostics import Diagnostics
from formation.node.features.workflows.runner import WorkflowRunner
from formation.node.owner.settings import OwnerSettings
from formation.node.proxy.forward import RequestForwarder
from formation.node.queries.local import LocalNode
from formation.node.queries.probes.dial_back import DialBacks
from formation.node.queries.probes.survey import Survey
from formation.node.queries.status import StatusReport
from formation.node.queries.vms import VmViews
from formation.node.settings import NodeSettings
from formation.node.submit import IntentSubmitter
from formation.node.wiring.network import Network
from formation.p2p.service import P2pService
from formation.pack.kernel.store import KernelStore
from formation.pack.service import PackService
from formation.state.cell_reader import CellReader
from formation.state.service import StateService
from formation.supervision import Faults, Service, Task
from formation.vmm.service import VmmService


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """Holds a node's features, and the services that several of them share."""

    settings: NodeSettings
    key: KeyPair
    local: LocalNode
    p2p: P2pService
    state: StateService
    cells: CellReader
    pack: PackService
    kernel_store: KernelStore
    network: Network
    vmm: VmmService
    dispatch: Dispatch
    vm_views: VmViews
    survey: Survey
    dial_backs: DialBacks
    trial_keeper: TrialKeeper
    advertiser: Advertiser
    submitter: IntentSubmitter
    attach: Attach
    forward: RequestForwarder
    relay: ImageRelay
    targets: BackupTargets
    owners: OwnerSettings
    home_addresses: HomeAddresses
    workflows: WorkflowRunner
    notifier: Notifier
    diagnostics: Diagnostics
    status: StatusReport
    dashboard: Dashboard
    faults: Faults = field(default_factory=Faults)

    @property
    def features(self) -> list[Feature]:
        """The features, in the order in which they start."""
        return self.diagnostics.features

    def add(self, feature: Feature) -> None:
        """Add a feature before the node starts."""
        self.diagnostics.add(feature)

    def tasks(self) -> list[Task | Service]:
        """Return the tasks that start first, and that also run in the simulator."""
        return [task for feature in self.features for task in feature.tasks]

    def host_tasks(self) -> list[Task | Service]:
        """Return the tasks that need a real machine."""
        own = [task for feature in self.features for task in feature.host_tasks]
        return own + [task for feature in self.features for task in feature.port_tasks]

    def make_api(self) -> Application:
        """Build the application that serves the features' routes, also to the dashboard, forwarding nodes and workflows."""
        routes = [route for feature in self.features for route in feature.routes]
        api = make_api(routes, self.state.catch_up, self.submitter.latest)
        self.forward.serve_with(partial(serve_forwarded, api))
        self.dashboard.serve_with(api)
        self.workflows.serve_with(api)
        return api
