"""A released path of `formation.apps.deploy.network.networks`."""

from formation.apps.deploy.network.networks import NetworkPlan

__all__ = ["NetworkPlan"]
