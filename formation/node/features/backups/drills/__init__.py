"""What restore drills need of nodes. `apps/drills` has their workflow."""
