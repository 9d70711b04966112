"""VM networking: published ports, the WireGuard mesh, DNS and ingress.

Every VM has an unprivileged user-mode network (libslirp, a private 10.0.2.0/24) with outbound access through the node.
`NetService` leases the node's ports, which lead into that network or, through the kernel, to the VM's tap.

Where the node supports it, a second interface joins the VM to the mesh. `MeshService` maintains a network namespace with a
WireGuard device, the VMs' taps and the firewall; without root, a helper process holds the namespace. `PathService` finds paths
through NAT, and `RelayService` relays tunnels that have no direct path.

`DnsService` answers for the cluster's names, and `IngressService` runs HAProxy for public traffic to VMs.
"""
