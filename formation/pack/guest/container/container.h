/* The interfaces of the code that runs containers. __init__.py explains how the parts fit together. */
#ifndef CONTAINER_H
#define CONTAINER_H

#include "../agent.h"

/* In the app VM, each of these has a directory for each container. */
#define STATES RUNTIME "/containers"
#define UPPER_LAYERS RUNTIME "/disk/containers"
#define CGROUPS "/sys/fs/cgroup/containers"
/* The suffix of the upper layers that a container had before its last restore. */
#define REPLACED ".replaced"
/* As in formation/core/model/workload/container.py. */
#define SHARES "/.formation-shares"
#define CRUN RUNTIME "/crun"
/* As in oci.py: a sub-guest's root and its /dev as crun sees them, and what a container has in /run/formation. */
#define CONTAINER_ROOT RUNTIME "/newroot"
#define CONTAINER_DEV RUNTIME "/dev"
#define TOOLS CRUN "/tools"

/* ---- state.c: a container's directory in STATES */

/* The bytes of its lock file. A container runs for as long as its keeper holds the first. */
enum lock { KEEPER_LOCK, TUNNEL_LOCK };

/* The path of `name` in that directory. The next call overwrites the result. */
const char *state_path(const char *id, const char *name);
/* The process that holds a lock; 0 if none does. The caller must not hold one of this container. */
pid_t lock_holder(const char *id, enum lock lock);
/* Take a lock until this process ends. */
bool take_lock(const char *id, enum lock lock, bool waits);
/* The names in one of the directories above, followed by NULL. */
char **list_ids(const char *directory);
/* A file of `/formation/container` in a running container's archive, or NULL. The caller owns the result. */
char *read_setting(const char *id, const char *name, size_t *size);
bool set_frozen(const char *id, bool is_frozen);
/* The memory of a cgroup without its inactive page cache, as `docker stats` counts it. */
unsigned long long cgroup_memory_bytes(const char *cgroup);

/* ---- app_vm.c */

/* Set up what all containers need. Call it before the volumes are mounted. */
void prepare_app_vm(void);
/* Stop all containers, each before those that it depends on. */
void stop_containers(void);

/* ---- keeper.c */

/* Start the keeper of a container whose archive is on standard input. Returns the exit status. */
int start_container(const char *id, const char *note);

/* ---- reserve.c */

/* Keep some of the root disk back. Call it once, at the boot. */
void reserve_room(void);
/* Before a container starts: release that space if the disk is full, or take it back if the disk has room again. */
void make_room(void);

/* ---- tunnel.c */

/* Create the socket of a container's agent. Returns the listening descriptor, or -1. */
int listen_for_tunnels(const char *id);
/* Connect standard input and output to that agent until the container ends. Returns the exit status. */
int run_tunnel(const char *id);

/* ---- crun.c, launch.c */

/* The descriptor from which `agent launch` reads a `struct launch`, and then the strings of its command. */
enum { LAUNCH_FD = 3 };
struct launch {
    uint32_t argument_count;
    bool has_init, is_folder_optional, may_use_tools;
};

/* In a sub-guest's supervisor: the PID namespace that its service joins, as a path in the app VM; NULL if it has its own.
 * The keeper sets it before it forks the supervisor. */
extern const char *shared_pid_namespace;

/* Like `fork`, but the child must go on to `begin_service` or `begin_program`, which then run in a new container. The parent
 * gets that container's first process, or the child if it has failed. The parent must adopt orphans, and block SIGCHLD. */
pid_t fork_for_crun(const char *cgroup, bool has_init);
bool is_forked_for_crun(void);
_Noreturn void execute_with_crun(const struct identity *who, const struct command *command);
int launch_command(void);

/* ---- join.c */

/* Open the namespaces of the running service for `join_container`. Call it in a process that is in its PID namespace. */
void prepare_to_join(void);
bool is_about_to_join(void);
/* Enter the rest of the container, and take its restrictions. The capabilities are lost at the next exec. */
bool join_container(bool is_privileged);
/* Give up everything that a process of the container could gain by tracing this one. */
void disarm(void);

/* ---- streams.c */

/* Give the service its own standard error, and any terminal or open input. Returns the terminal's master, or -1. */
int open_streams(int streams[3]);
/* If the standard streams are a terminal, open it through the container's own /dev, so that `ttyname` finds it. */
void reopen_terminal(void);
/* Pass on what the service has written to its terminal. */
void drain_terminal(int master, int log);

/* ---- docker_socket.c */

/* In a sub-guest's supervisor: make the container's Docker socket appear at `path`. */
bool mount_docker_socket(const char *path);
/* `agent docker-socket`: carry its connections over standard input and output. Returns the exit status. */
int relay_docker_socket(void);

/* ---- tmpfs.c */

/* `options` has the mount flags as a number, a space, and the options of the file system. */
bool mount_container_tmpfs(const char *path, const char *options);
/* Empty what this process has so mounted, and the IPC namespace unless it is shared. */
void empty_container_tmpfs(void);

/* ---- one function per file */

/* commands.c: `agent containers …`. Returns the exit status. */
int manage_containers(int count, char **arguments);
/* archive.c: unpack a cpio archive from standard input into the working directory. */
bool unpack_archive(void);
/* root.c: turn this process into a sub-guest. `shm` is a detached mount for /dev/shm, or -1. A failure is printed. */
bool enter_sub_guest(const char *id, int shm);
/* restore.c: give a container the root on the disk with this serial. Returns NULL, or why not. */
const char *restore_root(const char *id, const char *serial);
/* volumes.c: mount the volumes in `vm/volumes`, and lock them through the file `locks`. Returns NULL, or why not. */
const char *mount_container_volumes(int locks);
/* hooks.c: run the hooks of this kind in order, until one fails. Returns its status, or 0. */
int run_hooks(const char *kind);

#endif
