"""A released path of `formation.apps.planning.observed`."""

from formation.apps.planning.observed import Observed, ObservedRoute, ObservedVm, ObservedVolume

__all__ = ["Observed", "ObservedRoute", "ObservedVm", "ObservedVolume"]
