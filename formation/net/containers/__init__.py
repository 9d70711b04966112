"""The network inside an app VM."""
