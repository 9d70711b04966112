"""Keeps a run's random directory out of its encrypted projects, whose digests and sizes would make a seed unrepeatable."""

import os

import msgspec

from formation.apps.project import storage
from formation.apps.project.contents import KeptProject, open_project, seal_project


def hide_directory(patch, directory):
    real = os.fsencode(directory)
    # The same length keeps the encoding valid.
    constant = b"/".ljust(len(real), b"_")

    def renamed(project, old, new):
        return msgspec.msgpack.decode(msgspec.msgpack.encode(project).replace(old, new), type=KeptProject)

    patch.setattr(storage, "seal_project", lambda project, *more: seal_project(renamed(project, real, constant), *more))
    patch.setattr(storage, "open_project", lambda *arguments: renamed(open_project(*arguments), constant, real))
