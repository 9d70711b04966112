/* Creates one System V object of each kind, and prints how many of them are new. */
#include <stdio.h>
#include <sys/msg.h>
#include <sys/sem.h>
#include <sys/shm.h>

enum { KEY = 1, NEW = IPC_CREAT | IPC_EXCL | 0600 };

int main(void) { printf("%d\n", (shmget(KEY, 1, NEW) >= 0) + (semget(KEY, 1, NEW) >= 0) + (msgget(KEY, NEW) >= 0)); }
