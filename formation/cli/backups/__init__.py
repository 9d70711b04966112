"""The `backup` and `folder` commands."""
