"""The records of apps, and the routes that deployments need."""
