"""The protocol by which nodes read the objects of points from each other."""
