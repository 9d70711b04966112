"""What needs the owner's machine and key: turning an app's files into a plan, and starting it. No node imports this."""
