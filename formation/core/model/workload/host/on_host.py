"""What an app that runs on its host's kernel has of that host."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.model.workload.host.access import CDI_NAME_PATTERN, DEVICE_RULE_PATTERN, PERMISSION_LENGTH_MAX

# Each needs a permission, of which an app has at most 64.
NEED_COUNT_MAX = 32

_Path = Annotated[str, msgspec.Meta(pattern=r"\A/[^\x00-\x1f\x7f]*\Z", max_length=PERMISSION_LENGTH_MAX)]
_Rule = Annotated[str, msgspec.Meta(pattern=rf"\A{DEVICE_RULE_PATTERN}\Z")]
_CdiName = Annotated[str, msgspec.Meta(pattern=rf"\A{CDI_NAME_PATTERN}\Z")]
_LIMIT = msgspec.Meta(max_length=NEED_COUNT_MAX)


class HostDevice(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A device file of the host in a container, or a directory of them."""

    source: _Path
    path: _Path
    access: Annotated[str, msgspec.Meta(pattern=r"\A[rwm]{1,3}\Z")] = "rwm"
    is_optional: bool = False
    """The service also runs without it, as a media server does without a GPU."""


class HostMount(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A path of the host's system in a container. It is read-only."""

    source: _Path
    path: _Path


class OnHost(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """An app VM has this if it should run on the host, and a container if it needs more than that kernel. It grants nothing."""

    devices: Annotated[tuple[HostDevice, ...], _LIMIT] = ()
    mounts: Annotated[tuple[HostMount, ...], _LIMIT] = ()
    device_rules: Annotated[tuple[_Rule, ...], _LIMIT] = ()
    """As in Docker's `device_cgroup_rules`."""
    cdi_devices: Annotated[tuple[_CdiName, ...], _LIMIT] = ()
    """Names of the Container Device Interface, such as `nvidia.com/gpu=all`."""
    shares_pids: bool = False
    """For an app VM: one of its containers does."""
    shares_network: bool = False

    @property
    def is_required(self) -> bool:
        """Whether the container must not start in a VM."""
        has_device = not all(each.is_optional for each in self.devices) or bool(self.device_rules or self.cdi_devices)
        return has_device or bool(self.mounts) or self.shares_pids or self.shares_network
