"""Deployment files: systemd units, the Debian package, Prometheus alerts and a Grafana dashboard."""
