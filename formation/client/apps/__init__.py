"""Apps: groups of services that are deployed together from a Compose file. See docs/reference/apps.md."""

from formation.api.vms import ShownVm
from formation.client.vms.condition import shown_state


def app_of(vm: ShownVm) -> str:
    """Return the name of a VM's app; empty if it is in none."""
    return member["app"] if (member := vm["spec"].get("app")) else ""


def service_of(vm: ShownVm) -> str:
    """Return the name that a VM's service has in the Compose file; empty if it is in no app."""
    return member["service"] if (member := vm["spec"].get("app")) else ""


def health_of(vm: ShownVm) -> str:
    """Return `healthy`, `unhealthy` or `starting`, for a started VM that has a health check."""
    is_unhealthy = shown_state(vm) == "unhealthy" or (vm["phase"] == "running" and vm["reason"] and not vm.get("serving"))
    return "unhealthy" if is_unhealthy else "healthy" if vm["phase"] == "running" else "starting"
