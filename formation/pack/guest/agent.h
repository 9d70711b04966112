/* The interfaces between the agent's source files. */
#ifndef AGENT_H
#define AGENT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

/* The initramfs stays mounted here. */
#define RUNTIME "/run/formation"
/* Exists in a sealed clone. */
#define SEALED RUNTIME "/formation/vm/overlay_shares"
#define AGENT RUNTIME "/formation/agent"
/* In `home`, why a VPN's guard keeps the service from the internet. The same word tells the agent that the file has changed. */
#define BLOCKED_FILE "blocked"
#define BUSYBOX RUNTIME "/base/bin/busybox"
/* Where an app VM or a file server has its volumes, as in formation/core/model/workload/guest.py. */
#define EXPORTS "/.formation-exports"
/* Copied files, and the volumes of which a service sees only parts. It is inside the root, so that a fresh root has none. */
#define TREES "/.formation-trees"

/* The descriptors that `nftw` may use. musl silently skips what is deeper than this, and no path has more levels. */
enum { WALK_DEPTH_MAX = 2048 };

/* ---- home.c */

/* The directory with the VM's configuration and the runtime's own files. */
extern const char *home;

/* `name` below `home`. The next call overwrites the result. */
const char *in_home(const char *name);
/* A whole file with a NUL appended, or NULL if it is missing. The caller owns the result. */
char *read_file(const char *directory, const char *name, size_t *size);
bool write_text(const char *path, const char *text);
/* Like `mkdir -p`. */
void make_directories(const char *path);
/* Create a directory or an empty file with its parents, unless it exists. */
void make_mount_point(const char *path, bool is_file);
/* The string at `*list` in a list of NUL-terminated strings; advances `*list` to the next one. */
char *next_string(char **list);
/* Whether a mount at `path` would hide the runtime or the whole root, once symbolic links are followed. */
bool hides_runtime(const char *path);
/* Send one line to the agent. guest/__init__.py lists the messages. */
void report(const char *format, ...) __attribute__((format(printf, 1, 2)));
/* Open one end of a pipe in `home` for the service, or return -1. Both ends then stay open for as long as this process runs. */
int open_named_pipe(const char *name, int access_mode);
/* Milliseconds of the monotonic clock. */
int64_t now_ms(void);
/* Give every signal its default disposition, and unblock it. */
void reset_signals(void);
void set_oom_score(const char *score);
/* Close a descriptor unless it is -1, and set it to -1. */
void shut(int *fd);
/* Close this descriptor and all higher ones. */
void close_from(int fd);
/* Like `asprintf`, but exits without memory. */
char *formatted(const char *format, ...) __attribute__((format(printf, 1, 2)));
/* `ACTION SUBJECT: ` and the text of `errno`. */
const char *failure_of(const char *action, const char *subject);
/* The number after `key` in a kernel file; 0 if it is missing. */
unsigned long long read_field(const char *path, const char *key, int base);
/* The status that a shell would report for this result of `wait`. */
int exit_status_of(int wait_status);
bool bind_read_only(const char *source, const char *path);
/* Whether `home` is that of an app VM, or that of one of its containers. */
bool is_app_vm(void);
bool is_sub_guest(void);

/* ---- host/agent.c */

/* `agent HOME [WORD [PORT]]`: serve the host. */
int serve_host(int count, char **arguments);

/* ---- host/port.c; an `int` result is a descriptor, or -1 */

/* The device of the virtio-serial port to the host, or NULL. The next call overwrites the result. */
const char *find_port(void);
int open_port(void);
int open_vsock(void);
/* Accept a new host connection. Reject connections from inside the guest. */
int accept_vsock(int listener);

/* ---- begin.c */

enum { GROUP_COUNT_MAX = 128 };

/* The user and groups that a program runs as, given as `NAME` or `ID` with an optional `:GROUP`. */
struct identity {
    const char *name, *folder;
    unsigned long id;
    gid_t groups[GROUP_COUNT_MAX];
    int group_count;
};

struct command {
    char *folder, **arguments, **variables;
    bool is_folder_optional; /* if it cannot be entered, the command runs in the root directory */
    bool may_use_tools; /* the runtime's busybox stands in for a missing program */
};

/* Execute a command as the present user. */
_Noreturn void execute(const struct command *command);
/* Execute the program that START's payload names; never returns. Standard input, output and error are already set up. */
void begin_program(char *data, size_t size);
/* `agent service HOME`: execute the image's service; returns only on failure. */
int begin_service(void);
/* The ids that the service runs with. Exits if the guest has no such user. */
void service_owner(uid_t *user, gid_t *group);

/* ---- setup/service_options.c */

/* A number that the image or the VM sets in one of the runtime's own variables, or `fallback`. */
int service_option(const char *name, int fallback);
/* The seconds between the stop signal and SIGKILL, for the service with this home. */
int stop_timeout_s(const char *directory);

/* ---- host/log.c */

enum log_target { LOG_UNDECIDED, LOG_TO_PORT, LOG_TO_CONSOLE };

/* Open the service's pipes. Returns a descriptor that is readable when one of them is. */
int log_open(void);
void log_read_pipe(void);
/* Whether the pipe should stay unread for now, so that a job waits for the host instead of losing output. */
bool log_is_congested(bool is_host_here);
/* Queue a log line from the runtime itself. */
void log_note(const char *text);
/* Read all remaining output of an exited service, and the queued notes. Returns the log's length. */
uint64_t log_settle(void);
bool log_has_sent(uint64_t length);
/* Handle a new host connection: resend what the previous one did not acknowledge. */
void log_connect(enum log_target target);
/* The next bytes for the port, which are all of one stream; 0 if there are none or the window is full. */
size_t log_take(uint8_t *data, size_t size_max, bool *is_error);
void log_acknowledge(uint32_t size);
/* Deliver or save the rest of the log, then create the file `flushed`. */
void log_flush(void);
/* Do the work that is due. Returns the milliseconds until the next call, or -1. */
int log_advance(bool is_host_here);

/* ---- host/refresh.c */

enum { SEED_SIZE = 32 };

/* Set the clock and reseed the random generator from the host's message. */
void refresh_guest(const uint8_t *data, size_t size);
/* Give the kernel's random generator a new key that depends on `seed`. */
bool reseed(const uint8_t *seed);

/* ---- setup/pid_namespace.c */

/* The exit status for a command that could not be started, as in `docker run`. */
enum { NOT_RUN_STATUS = 125 };

/* Whether the signal's default action would end this child, were it not PID 1. If so, the child is left suspended. */
bool would_die_of(pid_t service, int number);
/* Pass signals on until the child ends, and return its status. All signals are blocked. */
int wait_passing_signals(pid_t child, bool is_init);
/* Print why a command cannot run, and return NOT_RUN_STATUS. */
int refuse_command(const char *why);
/* Block all signals, and clone a process with its own PID and mount namespaces. */
pid_t fork_isolated(void);
/* Return in a child of `fork_for_crun`. The caller is PID 1, so the container does not outlive it.
 * `on_start`, if any, gets the id of the container's first process. */
void fork_container(bool has_init, void (*on_start)(pid_t first));
/* `fork_isolated`, then `fork_container`. The caller's process passes signals on, and ends with the command's status. */
void fork_temporary_container(void);

/* ---- service.c */

/* Start the service with these standard streams. Returns its main process, or -1. */
pid_t start_service(const int streams[3]);
/* Whether a service that begins with this program must be PID 1 of its own namespace. */
bool needs_pid_1(const char *program);
void signal_service(pid_t service, int number);
/* Kill all processes of the service, and wait until they are gone. */
void kill_service(void);
/* Processor time that the service has used, in microseconds. */
int64_t service_cpu_us(void);
/* What the agent learns about a program that runs below a reaper. The ids are those of the guest's outer PID namespace. */
struct reaper_report {
    pid_t reaper;
    pid_t program; /* 0: the program has ended */
    int status; /* as `wait` gives it */
};
/* Like `fork`, but the child joins the service's namespaces if the service has its own. The parent then gets the id of a
 * reaper between the two, and the pipe `reports` gets a report when the child begins and when it ends. */
pid_t fork_beside_service(int reports);

/* ---- setup/container.c */

/* The cgroup of the service, below `home`. */
#define SERVICE_CGROUP "cgroup/service"

/* Give a container image /.dockerenv, and the service's cgroup at /sys/fs/cgroup. */
void prepare_container(void);
/* Mount the cgroups below `home`, and create the service's. Idempotent. */
void mount_cgroups(void);
bool enter_service_cgroup(void);
/* Remove an empty cgroup with its descendants. */
void remove_cgroup(const char *path);
/* Give this process the default resource limits, and those in `vm/limits`. Call it before dropping privileges. */
void apply_limits(void);

/* ---- setup/files.c */

/* Mount a file over `path`, which is created if it is missing. */
bool mount_file(const char *source, const char *path);
/* Mount the private files that are below `directory`. Returns 0, or prints the reason and returns 1. */
int mount_private_files(const char *directory);
/* Set the owner of each private file. These ids apply where the file specifies none. */
void own_private_files(uid_t user, gid_t group);

/* ---- setup/layers.c */

/* Store the path of the virtio disk with this serial, such as `/dev/vdb`, in `device`. Returns whether it was found. */
bool find_virtio_disk(const char *serial, char *device, size_t size);
/* The same for an image layer that the host has plugged into an app VM. Waits for the disk to appear. */
bool find_plugged_layer(const char *serial, char *device, size_t size);

/* ---- setup/modules.c; a sub-guest has no modules in its root */

#define MODPROBE RUNTIME "/formation/modprobe"

/* If the image has the optional modules, let the kernel load them on demand. */
void prepare_modules(void);
/* What the agent does when it is called as MODPROBE. Returns the exit status. */
int serve_module_request(char **arguments);
/* Load optional modules now. Spaces separate their names. */
bool load_modules(const char *names);
/* Load those for shared volumes, and free the files if the guest needs no others. */
bool load_nfs_modules(bool is_server);

/* ---- setup/tree.c, setup/tree_change.c */

/* `agent volumes tree ROOT read|write` serves a client that transfers files. Returns the exit status. */
int serve_tree(const char *root, bool may_write);
/* Finish a transfer that was interrupted while it put its files in place. */
void recover_tree(const char *root);
/* Whether the volume has only a part of an import or a transfer, so that no service may use it. */
bool is_tree_unfinished(const char *root);
#define UNFINISHED_IMPORT "an import is incomplete; run `formation volume import` again, or with --abort"
/* Like `rm -rf`, within one file system. */
bool remove_tree(const char *name);

/* ---- setup/volume_fill.c */

/* Fill the volume at `root` from `source`, without the mounts inside that, if it is new. Returns NULL, or why it failed. */
const char *fill_volume(const char *root, const char *source);
/* The same for a directory that services share, which is new while it is empty. The caller holds the lock. */
const char *fill_shared_volume(const char *root, const char *source);
/* The same on a NAS, which need not let root write. It fails only if the copy has begun. */
const char *fill_nas_volume(const char *root, const char *source);
/* Run an applet, and return whether it succeeded. */
bool run_busybox(char *const *arguments);

/* ---- host/watches.c */

/* If the VM has host folders, give their events to the inotify watches of this process's descendants. */
void redirect_watches(void);
/* `agent watches`: connect the host to those watches, until it ends this program. */
int connect_watches(void);

/* ---- attached/nfs_client.c */

/* Mount `SERVER:VOLUME[/SUBPATH]`. `mode` is `ro`, `rw`, or `copied`, which is writable but not filled. Returns NULL, or why not. */
const char *mount_shared(const char *source, const char *path, const char *mode);

/* ---- setup/volumes.c */

/* A new volume is filled here, before it covers the directory that it is filled from. */
#define VOLUME_STAGING RUNTIME "/formation/staging"

/* `agent volumes …` mounts, unmounts, grows and trims the VM's disks. Returns the exit status. */
int manage_volumes(int count, char **arguments);
/* Like `sync`, but waits only a few seconds for a file server. */
void sync_guest(void);

/* ---- supervisor.c */

/* `agent supervise HOME`, as PID 1; or the first process of a sub-guest. Returns the exit status. */
int supervise(void);

/* ---- setup/one_off.c */

/* `agent run …` runs a command in a root of its own. Returns the exit status. */
int run_one_off(int count, char **arguments);

/* ---- one function per file; an `int` result is an exit status */

/* setup/one_off_root.c: make that root in `directory`, and change to it. Returns NULL, or why it failed. */
const char *enter_one_off_root(const char *directory, const char *workdir, char **mounts, int mount_count);
/* ready.c: `agent ready HOME` reports when the service is ready. */
int await_ready(void);
/* setup/prepare.c: `agent prepare HOME` sets up /dev, kernel settings, /etc/hosts and the name server. */
int prepare_root(void);
/* setup/settings.c: set the kernel's limits, as far as they belong to this guest or container. */
void apply_kernel_settings(void);
/* setup/copied.c: `agent copied HOME VERB` mounts the files that were copied from the owner's machine. */
int manage_copied(const char *verb);
/* setup/shares.c: `agent shares HOME` mounts the host's directories. */
int mount_shares(void);
/* Mount further shares in an app VM. Each has four arguments: NAME ro|rw DEVICE SUBPATH. Returns the exit status. */
int add_shares(char **arguments);
/* Mount what is now at a share's place in the VM's file systems at `path`. Returns false, with errno, on a failure. */
bool bind_share(const char *name, const char *path);
/* Show later containers a directory in place of a share, except for these paths in it. Returns the exit status. */
int cover_share(const char *name, const char *directory, char **kept, int kept_count);
/* host/forget.c: `agent forget HOME` limits the number of the shares' files that the kernel remembers. */
int forget_files(void);
/* setup/options.c: `agent options HOME early|late` applies the options that come before or after the volumes. */
int apply_options(const char *stage);
/* The VM's own network namespace, while a container in another one applies its `sysctls`; otherwise -1. */
extern int vm_network;
/* net/backlog.c: scan the service's sockets if that is due or was requested. Returns the milliseconds until the next call. */
int keep_backlogs(void);
void request_backlog_scan(void);
/* net/configure.c: `agent network HOME` configures all network interfaces. */
int configure_network(void);
/* mesh.c: configure the mesh interface. */
int join_mesh(void);
int answer_ports(char **arguments);
/* button.c: `agent button` sends SIGTERM to its parent when the power button is pressed. */
int watch_power_button(void);
/* setup/cache.c: `agent cache HOME` gives unused page cache back to the host. */
int trim_cache(void);
/* setup/template.c: `agent template HOME` waits until this guest is a clone with a configuration. */
int wait_as_template(void);
/* use.c: `agent use` prints the guest's resource usage, once for each line of standard input. */
int print_use(void);
/* net/listeners.c: print the sockets that wait for connections or datagrams. */
void print_listeners(void);
/* container/time_wait.c: release the ports that closed TCP connections still hold in this network namespace. */
void forget_closed_connections(void);
/* net/resolver.c: start the guest's name server in the background, and make it the only one in `vm/dns`. */
void start_resolver(void);
/* net/connect.c: `agent connect` checks that a port accepts connections, and responds. */
int connect_to(const char *port, const char *path, const char *host);
/* attached/nfs_server.c: `agent export` serves the volumes of an app's file server. */
int serve_exports(void);

#endif
