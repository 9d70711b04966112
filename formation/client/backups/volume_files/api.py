"""A released path of `formation.client.volumes.api`."""

from formation.client.volumes.api import Content, VolumesWithFiles

__all__ = ["Content", "VolumesWithFiles"]
