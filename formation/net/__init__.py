"""form-net: what a VM's network is on this node, and which of the node's own ports lead into it.

In this version every VM has QEMU's user-mode network (libslirp): a private 10.0.2.0/24 of its own with outbound access
through the node, and published ports forwarded from the node's address. It needs no privilege and no kernel module.
The room hands out leases (`service`), planned by a pure function (`ports`).

The mesh: where a node can take part, each VM has a second device by which it reaches its owner's other VMs. What that shall be
is planned in `mesh`, `ipam`, `policy` and `rate`, and done by `mesh_service` through `host_fabric`: a network namespace with a
WireGuard device and the VMs' taps. Without root a `keeper` holds that: `rootless`.

Ways between the tunnels, whatever stands between two nodes: `paths` finds them and `path_service` does what it says, with
`probe`s on the tunnel's own port. `relay_service` passes on what others cannot send directly, by the kernel's rules if it can.

Names: `names` knows who is behind each, `names_feed` keeps it level with the state, `zone` makes records of it and `dns_wire`
packets; `dns` serves them, and `dns_forward` asks others for theirs.

What a guest reaches of its node's machine and LAN by its first device, `reach` says.
"""
