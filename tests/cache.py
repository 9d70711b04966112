"""The user's cache directory. Tests share it, so that they download and build the guests' base once."""

import os
from pathlib import Path

from formation.core.config import default_values

CACHE = Path(default_values(os.environ, is_root=os.geteuid() == 0)["node.cache_dir"])
