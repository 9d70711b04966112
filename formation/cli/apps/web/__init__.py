"""What the dashboard's buttons do. The node runs this as a separate client process, so that it never has an account key."""
