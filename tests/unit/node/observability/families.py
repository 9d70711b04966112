"""Finds the metrics that the features define."""

import sys

import formation.node.wiring.assembly  # noqa: F401 - imports all features
from formation.node.observability.prometheus import Family

_MODULES = [module for name, module in sorted(sys.modules.items()) if name.startswith("formation.node.")]
FAMILIES = [value for module in _MODULES for value in vars(module).values() if isinstance(value, Family)]
