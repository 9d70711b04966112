"""Building, importing, updating and sharing images, and the guests' kernel."""
