"""The former path of `backup_sets.resolver`."""

from formation.client.backup_sets.resolver import Resolver as Resolver
