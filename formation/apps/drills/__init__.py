"""Restore drills: each app's newest backup at a target is started as a sealed clone."""
