"""What each release added that older nodes and clients lack.

Code that must treat an older release differently names a capability here, and never a version. Events state their own release,
in `Event.since`. Check a capability in one of three ways:

- of one node or client, with `is_in` and its version;
- of a replicated rule, with `has_level` and `since`, because all members must change together;
- in a client, with `since`: `require_level` refuses a feature, and `nodes_older_than` tells when to do without it.
"""

from __future__ import annotations

import re
from enum import Enum
from functools import lru_cache

# A cluster and its clients run fewer versions than this at a time.
_VERSION_COUNT_MAX = 64
_RELEASE = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})")


@lru_cache(maxsize=_VERSION_COUNT_MAX)
def release_of(version: str) -> tuple[int, ...]:
    """Parse `1.2.3` or `1.2.3+local` as (1, 2, 3). An invalid version gives (), which is older than any."""
    found = _RELEASE.match(version)
    return tuple(map(int, found.groups())) if found else ()


class Capability(Enum):
    """Each member has the first release that offers it, and its meaning."""

    ANY_COMMITTEE_SIZE = "0.2.0", "A committee may have any size."
    CHECKED_STARTS = "0.2.0", "A node checks its capacity when a stopped VM starts."
    DISK_COPIES = "0.2.0", "A node holds copies of other nodes' disks."
    MESH_INGRESS = "0.2.0", "A node's firewall admits the ingress of other nodes."
    OPTIONAL_RECORD_FIELDS = "0.2.0", "A node reads the records of VMs, leases and snapshots that later releases write."
    SECRET_COPIES = "0.2.0", "A node accepts a copy of secrets from others than the VM's lease holder."
    ARCHITECTURES = "0.3.0", "Images, VMs and nodes have an architecture."
    DEVICE_ADDRESSES = "0.3.0", "Devices get IPv4 addresses on the mesh."
    DIAL_BACK = "0.3.0", "A node tests another member's ports on request."
    HTTPS_REDIRECT = "0.3.0", "An ingress serves a hostname that has `redirect=https`."
    IDLE_CHECKPOINTS = "0.3.0", "Lease renewals do not count towards the next checkpoint."
    KERNEL_UPDATES = "0.3.0", "A node updates its guests' kernel."
    MOVE_RECEIPTS = "0.3.0", "The target of a move confirms that it has the VM's disks."
    NESTED_VOLUMES = "0.3.0", "A volume may lie inside a host folder."
    NODE_REPORTS = "0.3.0", "Nodes send each other their condition and their VMs' use."
    RETAINING_DELETION = "0.3.0", "A node can retain a deleted VM's disks."
    ROLLOUT_RECORDS = "0.3.0", "A node reads which rollouts are in progress."
    SIZING = "0.3.0", "A VM may have a reservation, a ceiling and growing disks."
    STRICT_DISMISSAL = "0.3.0", "A voter that is being removed cannot undo that through the nodes it admits."
    APP_ACCESS = "0.4.0", "A node lets single apps use its host and LAN."
    APP_VMS = "0.4.0", "An app's services can run as containers in one VM."
    COMMON_CAPTURE = "0.4.0", "Nodes capture all of an app's volumes at one moment."
    CONCURRENT_IMPORTS = "0.4.0", "A node runs several imports at once, and keeps the clients of waiting ones from timing out."
    FOLDER_BACKUPS = "0.4.0", "A node backs up host folders to its targets."
    HOST_FILES = "0.4.0", "A node offers single files of its host."
    INHERITED_GROWTH = "0.4.0", "A VM that starts from growing disks has growing ones, even if its client cannot request that."
    LASTING_RECOVERY = "0.4.0", "A volume keeps the point chosen for its VM, if it leaves before that VM is placed."
    LOCAL_ORIGINS = "0.4.0", "A node records the digests that an uploaded image has in registries."
    MANY_NETWORKS = "0.4.0", "A VM may be in more than eight networks."
    MOVE_PREFLIGHT = "0.4.0", "A node says whether it can take a running guest, and reserves capacity for a move."
    PRIVATE_ROUTES = "0.4.0", "A node serves a hostname or port that has `access=private`."
    SALVAGE = "0.4.0", "A node restores what is intact of a damaged backup."
    SEALING = "0.4.0", "A node blocks the connections of sealed clones and of services in internal networks."
    TARGET_BROWSING = "0.4.0", "A node serves single objects of its targets."
    VERSIONED_SETTINGS = "0.4.0", "`--print-config` prints the release's new settings in a form that older releases skip."
    VISITORS = "0.4.0", "A node shows guests the addresses of forwarded visitors, and checks the ports of a plan."
    VOLUME_HISTORY = "0.4.0", "A volume's points keep their retention after it has left its VM."
    WORKFLOWS = "0.4.0", "Nodes carry out releases and other changes that an owner has signed once."
    HOST_KERNEL = "0.5.0", "An app can run on its host's kernel."
    INHERITED_KEYS = "0.5.0", "A volume at a target keeps its blocks, and their keys, when it gets another VM."
    LASTING_OFFLINE = "0.5.0", "An offline service stays so when a client that cannot say that deploys it."
    LASTING_SOURCE = "0.5.0", "A volume keeps the point or the disks chosen for its VM, if it leaves before that VM has them."
    LIVE_SHARES = "0.5.0", "An app VM that has a shared directory gets further ones without a restart."
    MIRRORS = "0.5.0", "A node keeps the state in an app's host folders in a volume."
    NEIGHBOURS = "0.5.0", "A new app prefers the node of the apps with which it shares a network or a directory."
    OPEN_TRIALS = "0.5.0", "A trial without a limit of its own lasts as long as its service makes progress."
    PROJECT_FILES = "0.5.0", "A release keeps the files that it was made from."
    REMOTE_UPGRADES = "0.5.0", "A node installs a wheel that its operator sends through the cluster."
    SHORT_MESH_TTL = "0.5.0", "A node's DNS answers with mesh addresses expire after a second."
    TRIAL_PERIODS = "0.5.0", "A client tells a node's trial period from the version that it runs."

    def __init__(self, since: str, _meaning: str) -> None:
        self.since = since
        self._release = release_of(since)

    def is_in(self, version: str) -> bool:
        """Whether a node or client of this version has the capability. One with an invalid version has none."""
        return release_of(version) >= self._release

    def is_absent_from(self, version: str) -> bool:
        """Whether this version is known to lack the capability, which an invalid one is not."""
        return () < release_of(version) < self._release


_FEATURES = {
    "0.2.0": ("apps, jobs and named volumes", "copies and backups", "invitations", "IPv4 addresses on the mesh"),
    "0.3.0": ("growing disks, and services without limits", "restores from backup targets", "arm64 VMs", "HTTPS redirects"),
    "0.4.0": (
        "running an app's services in one VM",
        "unattended updates, clones and restore drills",
        "private hostnames and internal networks",
        "backups of host folders",
    ),
    "0.5.0": (
        "apps on the host's kernel (up --on-host)",
        "protecting an app's state in host folders like a volume",
        "adding a host folder without restarting the app",
        "keeping the Compose files of each release (app files)",
        "sending only a volume's changes to a backup target after it has moved to another VM",
    ),
}


def features_between(level: str, version: str) -> list[str]:
    """Return, in words for users, the main features that `version` has and that need a higher feature level than `level`."""
    added = (since for since in _FEATURES if release_of(level) < release_of(since) <= release_of(version))
    return [feature for since in added for feature in _FEATURES[since]]
