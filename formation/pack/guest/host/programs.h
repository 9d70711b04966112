/* What agent.c needs of programs.c. */
#ifndef PROGRAMS_H
#define PROGRAMS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

enum {
    /* The host uses more than 16 only for the containers of an app VM. */
    PROGRAM_COUNT_MAX = 192,
    INPUT_WINDOW = 64 * 1024,
    OUTPUT_WINDOW = 256 * 1024,
    /* Poll interval while the host is disconnected or a session is being killed; neither change raises an event. */
    TICK_MS = 100,
};

struct program {
    pid_t pid; /* session leader; 0: this slot is free */
    pid_t child; /* the agent's child: the program itself, or its reaper */
    int in, out, err; /* the agent's ends; -1: closed */
    int status;
    bool is_reaped, is_let_go, is_tty, ends_input;
    bool has_more[2]; /* out and err may have something to read */
    int64_t kill_at_ms;
    uint32_t credit; /* output bytes that the host will still accept */
    uint32_t taken; /* input bytes consumed since the last CREDIT frame */
    uint32_t start, count; /* the used part of the ring buffer `input` */
    uint32_t left[2]; /* the most bytes still to read from out and err after the program has exited */
    uint8_t *input;
};

extern struct program programs[PROGRAM_COUNT_MAX];
/* The slots beyond this number have never been used. */
extern unsigned slot_count;
/* The pipe of `struct reaper_report`s. */
extern int reports[2];

/* Open `reports`, and block SIGCHLD. The caller unblocks it while it polls, and then calls `reap`. */
void watch_programs(void);
/* Close a program's streams, and begin to end its session. */
void let_go(struct program *program);
/* Kill all programs. A new host connection does not know them, and may reuse their slots at once. */
void forget_all(void);
/* Read the pipe `reports`. */
void read_reports(void);
/* Collect the status of the programs that have exited. */
void reap(void);
/* Start what a START frame names. A failure shows as an exit with status 125. */
void start_program(struct program *program, uint8_t *data, size_t size);
/* Append to a program's input window. */
void take_input(struct program *program, const uint8_t *data, size_t size);
/* Pass on as much input as the program accepts. */
void write_input(struct program *program);
/* Kill closed programs that outlive the grace period. Returns the milliseconds until the next check, or -1. */
int see_to_the_dying(void);

#endif
