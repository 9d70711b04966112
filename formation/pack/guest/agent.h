/* The interfaces between the agent's source files. */
#ifndef AGENT_H
#define AGENT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

/* The initramfs stays mounted here. */
#define RUNTIME "/run/formation"
#define AGENT RUNTIME "/formation/agent"
#define BUSYBOX RUNTIME "/base/bin/busybox"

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
/* Send one line to the agent. guest/__init__.py lists the messages. */
void report(const char *format, ...) __attribute__((format(printf, 1, 2)));
/* Milliseconds of the monotonic clock. */
int64_t now_ms(void);
/* Give every signal its default disposition, and unblock it. */
void reset_signals(void);

/* ---- agent.c */

/* `agent HOME [WORD [PORT]]`: serve the host. */
int serve_host(int count, char **arguments);

/* ---- begin.c */

/* Execute the program that START's payload names; never returns. Standard input, output and error are already set up. */
void begin_program(char *data, size_t size);
/* `agent service HOME`: execute the image's service; returns only on failure. */
int begin_service(void);
/* A number that the image or the VM sets in one of the runtime's own variables, or `fallback`. */
int service_option(const char *name, int fallback);

/* ---- log.c */

enum log_target { LOG_UNDECIDED, LOG_TO_PORT, LOG_TO_CONSOLE };

/* Open the service's pipe and return its descriptor. */
int log_open(void);
void log_read_pipe(void);
/* Queue a log line from the runtime itself. */
void log_note(const char *text);
/* Read all remaining output of an exited service, and the queued notes. Returns the log's length. */
uint64_t log_settle(void);
bool log_has_sent(uint64_t length);
/* Handle a new host connection: resend what the previous one did not acknowledge. */
void log_connect(enum log_target target);
/* The next bytes for the port; 0 if there are none or the window is full. */
size_t log_take(uint8_t *data, size_t size_max);
void log_acknowledge(uint32_t size);
/* Deliver or save the rest of the log, then create the file `flushed`. */
void log_flush(void);
/* Do the work that is due. Returns the milliseconds until the next call, or -1. */
int log_advance(bool is_host_here);

/* ---- service.c */

/* Start the service with `output` as its standard output and error. Returns its main process, or -1. */
pid_t start_service(int output);
void signal_service(pid_t service, int number);
/* Kill all processes of the service, and wait until they are gone. */
void kill_service(void);
/* Processor time that the service has used, in microseconds. */
int64_t service_cpu_us(void);
/* Like `fork`, but the child joins the service's namespaces if the service has its own. */
pid_t fork_beside_service(void);

/* ---- one function per file; an `int` result is an exit status */

/* supervisor.c: `agent supervise HOME`, as PID 1. */
int supervise(void);
/* ready.c: `agent ready HOME` reports when the service is ready. */
int await_ready(void);
/* prepare.c: `agent prepare HOME` sets up /dev, kernel settings, /etc/hosts and the name server. */
int prepare_root(void);
/* mesh.c: `agent mesh HOME` configures the mesh interface. */
int join_mesh(void);
int answer_ports(char **arguments);
/* button.c: `agent button` sends SIGTERM to its parent when the power button is pressed. */
int watch_power_button(void);
/* refresh.c: set the clock and reseed the random generator from the host's message. */
void refresh_guest(const uint8_t *data, size_t size);
/* use.c: `agent use` prints the guest's resource usage, once for each line of standard input. */
int print_use(void);
/* net/listeners.c: print the sockets that wait for connections or datagrams. */
void print_listeners(void);
/* net/resolver.c: start the guest's name server in the background, and make it the only one in `vm/dns`. */
void start_resolver(void);
/* net/connect.c: `agent connect` checks that a port accepts connections, and responds. */
int connect_to(const char *port, const char *path);
/* volumes.c: `agent volumes …` mounts, unmounts, grows and trims the VM's disks. */
int manage_volumes(int count, char **arguments);
/* volume_fill.c: fill the volume that is mounted at `root` from `source` if it is new. Returns NULL, or why it failed. */
const char *fill_volume(const char *root, const char *source);

#endif
