/* The interfaces of the code for NAS volumes and serial devices. formation/vmm/containers/attached is the other side. */
#ifndef ATTACHED_H
#define ATTACHED_H

#include "../agent.h"

/* ---- nas.c */

/* `agent nas …`. Returns the exit status. */
int manage_nas(int count, char **arguments);
/* Have the kernel notice lost connections now, without waiting for that. */
void probe_nas(void);
/* Start a child that keeps a dead NAS from holding up the end of this container. It ends with the caller. */
void abandon_dead_nas(const char *id);

/* ---- serial.c */

/* In a sub-guest, create the container's serial devices. Returns NULL, or why not. */
const char *create_serial_devices(void);
/* `agent serial MINOR`: connect the host to one of them, until it ends this program. */
int connect_serial_device(const char *minor);

#endif
