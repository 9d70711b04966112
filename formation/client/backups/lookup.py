"""The former path of `backup_sets.lookup`."""

from formation.client.backup_sets.lookup import parse_time_ms as parse_time_ms
from formation.client.backup_sets.lookup import time_text as time_text
