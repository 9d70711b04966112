"""Carries out changes to apps, in a node or in the client. See docs/internals/workflows.md."""
