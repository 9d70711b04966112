"""Formation: a decentralised VM platform that runs on its users' machines."""

__version__ = "0.5.0"
