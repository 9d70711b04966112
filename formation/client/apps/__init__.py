"""`api` is `cloud.apps`. The other modules only keep the released paths of types that are in `formation.apps`."""
