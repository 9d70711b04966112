"""What restore drills need of nodes. `client/apps/clones/drills` has their workflow."""
