"""What a plan says and does about an app's networks, ports and visitors."""
