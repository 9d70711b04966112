/* The network of an app VM's containers. formation/net/containers/router_plan.py describes it, and the lines of a plan. */
#ifndef ROUTER_H
#define ROUTER_H

#include <stdbool.h>
#include <stdint.h>

#include "../agent.h"
#include "sockets.h"

/* Has the plan, and a directory for each namespace, which is the `home` of its name server. */
#define ROUTER_DIRECTORY RUNTIME "/network"
#define ROUTER_PLAN ROUTER_DIRECTORY "/plan"
/* As in formation/net/containers/namespaces.py. */
#define PRIVATE_ADDRESS "10.0.2.%u"
#define PRIVATE_RANGE "10.0.2.128"
#define PRIVATE_MASK "255.255.255.128"

/* ---- router.c */

/* `agent router …`; returns the exit status. */
int manage_router(int count, char **arguments);

/* ---- drain.c, callers.c; these return an exit status too */

int drain_clients(void (*find_outside_clients)(client_visitor *));
int watch_callers(void);
int print_callers(void);

/* ---- router_steps.c */

/* Add or remove what one line of a plan describes. Returns 0 or an error number. */
int apply_router_step(const char *line, bool is_wanted);
/* The namespace with which a line's object disappears, or 0. */
unsigned namespace_of_step(const char *line);

/* ---- visits.c */

/* The file in a namespace's directory on which the namespace is mounted. */
#define NAMESPACE_FILE "namespace"

/* The next call overwrites the result. */
const char *namespace_directory(unsigned number);
/* Move this process into a namespace for good. Its `home` and its netlink socket stay as they are. */
bool switch_to_namespace(unsigned number);
/* Switch this process, its `home` and its netlink socket to a namespace; 0 is the VM's own. */
bool visit_namespace(unsigned number);
/* Switch this process and its netlink socket to a new, empty namespace, which gets this number. */
bool visit_new_namespace(unsigned number);
/* A descriptor of the VM's own namespace, from the first `visit_namespace` until `end_visits`. */
int vm_namespace_fd(void);
/* Return to the VM's namespace, and close the descriptors that lead there. */
void end_visits(void);

/* ---- namespaces.c */

struct membership {
    unsigned number; /* 0: the plan lacks the container */
    bool is_owner;
    char *words; /* the rest of its line */
};

struct membership find_membership(const char *id);
/* Move the caller into a container's namespace, and write its addresses and name server to `vm/`. Returns NULL, or why not. */
const char *enter_container_network(const char *id);
/* Keep other processes from changing or entering a namespace. Returns a descriptor to close, or -1. */
int lock_namespaces(void);
/* Whether it has a process other than its name server. */
bool is_namespace_in_use(unsigned number);
/* These two are called in the VM's namespace. `node` is the node's name server, or empty without the mesh. */
bool create_namespace(unsigned number, const char *node);
void destroy_namespace(unsigned number);

/* ---- ../mesh.c; these send netlink requests for eth1 */

void add_mesh_address(const char *address);
/* Only a container's routes have a `source`. */
void add_mesh_routes(const char *range, const char *source, uint32_t mtu);
/* Keep the replies from an IPv4 address on the mesh, whatever a VPN's rules say. */
void add_early_reply_rule(const char *address);
/* Whether the rules of this priority are ours. */
bool is_mesh_priority(uint32_t priority);
void add_mesh_udp_port(long port);
void add_relayed_udp_ports(uint16_t first, uint16_t last, const char *prefix);
/* Undo what `answer_ports` has added. */
void remove_udp_rules(void);

/* ---- shared_addresses.c */

/* The mesh address that this guest's servers on the first interface serve too; 0 if they do not. */
uint32_t shared_address(void);
/* Set that up for TCP, before the service starts. In a container, it lasts while this process or a child lives. */
bool share_listeners(void);
/* Set it up for the UDP sockets that exist now, for as long as this process lives. */
void share_udp_sockets(void);

/* ---- addressing.c */

void add_fixed_address(const char *address);
void add_peer_route(const char *address, const char *source);
/* Returns the number of servers in a namespace's `dns` line, and copies the one at `index` if there is one. */
size_t chosen_name_servers(size_t index, char *address);

/* ---- interfaces.c */

/* The IPv4 address in a file of the VM's configuration; 0.0.0.0 if the file is missing. */
uint32_t configured_address(const char *name);
/* Give eth0 the address, netmask and gateway in `vm/`. */
bool configure_eth0(void);
/* Returns whether the setting /proc/sys/net/FAMILY/conf/INTERFACE/NAME was written. */
bool set_interface_option(const char *family, const char *interface, const char *name, const char *value);

/* ---- handshake.c, resolver.c */

/* Keep the kernel from repeating a SYN-ACK from this range to an address outside it. */
bool send_syn_ack_once(uint32_t address, uint32_t mask);
/* Start the name server of the present namespace in the background. Returns its process group, or -1. */
pid_t start_container_resolver(unsigned number, const char *node);

#endif
