"""How a service gets the optional modules of the guest's kernel."""

from __future__ import annotations

from typing import Literal

MODULES_VARIABLE = "FORMATION_MODULES"
"""An image that is built with this variable gets the optional modules."""
NFS_VARIABLE = "FORMATION_NFS"
"""The same for a guest that needs only NFS, and frees the other modules' memory. Versions before 0.4.0 know only this one."""
MODULE_VARIABLES = (NFS_VARIABLE, MODULES_VARIABLE)

KernelFile = Literal["tun", "fuse", "modules"]
"""A device of the guest's kernel, or its directory of modules."""
KERNEL_FILES: dict[str, KernelFile] = {
    "/dev/net/tun": "tun",
    "/dev/fuse": "fuse",
    "/lib/modules": "modules",
    "/usr/lib/modules": "modules",
}


def module_variables(*, needs_nfs: bool, needs_modules: bool) -> tuple[str, ...]:
    """Return the variables for the image of a service in a VM of its own."""
    return (MODULES_VARIABLE,) if needs_modules else (NFS_VARIABLE,) if needs_nfs else ()
