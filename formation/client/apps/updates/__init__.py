"""Released paths of `formation.apps`."""
