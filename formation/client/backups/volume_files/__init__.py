"""Released paths of `formation.client.volumes`."""
