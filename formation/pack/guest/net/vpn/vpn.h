/* The network of a service that may change it, such as a VPN. */
#ifndef VPN_H
#define VPN_H

#include "../../agent.h"

/* Files in a namespace's `home`, which the router's lines of the same names create. */
#define FORWARDING_FILE "forwarding"
#define GUARDED_FILE "guarded"
/* The /etc/resolv.conf of all containers in a guarded namespace. Each has a hard link to it in its own `home`. */
#define SHARED_DNS_FILE "resolv.conf"

/* ---- tunnels.c; these apply to the caller's network namespace */

/* Forward packets, as a container does in Docker. */
void allow_forwarding(void);
bool is_forwarding_allowed(void);
/* Whether an interface of this name is a service's, and not the runtime's. */
bool is_added_interface(const char *name);
/* Whether a service has added an interface. */
bool has_added_interface(void);
/* Whether such an interface is up, and has an address. */
bool has_tunnel_interface(void);
/* Whether the route to the internet leads into a tunnel. */
bool is_tunnelled(void);

/* ---- reset.c */

/* Remove the interfaces, routes, rules and packet filters that a service has added to the caller's namespace. */
void reset_network(void);

/* ---- netfilter.c */

void flush_netfilter(void);
/* Give the packets that are forwarded to the mesh this namespace's address. */
bool masquerade_to_mesh(void);

/* ---- guard.c */

/* In a keeper, before the sub-guest starts. Returns NULL, or why the container must not start. */
const char *join_guard(const char *id);
/* Whether the container should wait, because the VPN whose network it uses is starting. */
bool awaits_tunnel(void);
/* After that wait: if the container is blocked, begin its log with the reason. */
void note_block(void);
/* In a keeper, after the sub-guest has ended. */
void leave_guard(void);
/* In a name server: whether a query may be from a container that is meant to be behind a tunnel. */
bool must_hide_queries(void);
/* In a supervisor: before each start of the service, and as soon as the service is to stop or has ended. */
void begin_network_run(void);
void end_network_run(void);

/* ---- block.c */

/* Keep the processes of a cgroup from the internet and from name servers, or release them. Call it in their namespace. */
bool set_blocked(const char *cgroup, bool is_blocked);

#endif
