"""Maps `network_mode: host`, and macvlan and ipvlan networks."""
