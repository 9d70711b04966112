/* What differs when the runtime uses its host's kernel. formation/vmm/hypervisor/host_kernel/__init__.py has the design. */
#ifndef ON_HOST_H
#define ON_HOST_H

#include "../agent.h"

/* As in formation/pack/guest/container/host_access.py: what the node has mounted of its host. */
#define HOST_MOUNTS RUNTIME "/host"
/* A link for each disk, from its serial to its device. */
#define DISK_LINKS "/dev/serials"

/* ---- machine.c */

/* `agent machine`. Returns the exit status. */
int run_machine(void);

/* ---- own_listeners.c */

/* `agent own-listeners`. Returns the exit status. */
int print_own_listeners(void);

/* ---- kernel.c */

/* Whether this runtime, or the one that has this container, uses the host's kernel. */
bool is_on_host(void);
/* Whether this sub-guest is in the host's network namespace. */
bool is_in_host_network(void);
/* Whether a process in /proc belongs to the app. */
bool is_own_process(pid_t pid);
/* The same, but a sub-guest on the host counts only those of its own container. */
bool is_own_container_process(pid_t pid);
/* On the host, store the app's own start in the form of /proc/stat, which has that of the host. */
bool note_boot_time(const char *path);
/* Mount /proc. On the host, only the settings of the caller's own namespaces can be changed there. */
bool mount_proc(void);
/* Give a new network namespace the kernel's defaults, in place of the settings that it inherits from the host. */
void reset_network_settings(void);
/* Store the path of the disk with this serial in `device`. Returns whether the node has attached it. */
bool find_host_disk(const char *serial, char *device, size_t size);

#endif
