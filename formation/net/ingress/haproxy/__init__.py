"""HAProxy as the ingress data plane: its configuration, runtime API, sandbox and supervision."""
