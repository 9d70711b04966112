"""The rules by which nodes become members and voters."""
