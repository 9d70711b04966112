/* What watches.c needs of stand_ins.c. */
#ifndef WATCHES_H
#define WATCHES_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/inotify.h>

/* A file or directory of a host folder that some program watches. */
struct watch {
    int number; /* of the guest's own watch on it; 0: this slot is free */
    int fd; /* O_PATH */
    bool is_directory;
    bool is_requested; /* the present host connection knows it */
    bool is_remote; /* the host reports its events */
    int64_t since_s; /* from when the host may have missed them */
    char *name;
};

/* Mount the stand-ins, and make them the working directory. */
bool open_stand_ins(void);
/* The relative path of a watch's stand-in. The next call overwrites the result. */
const char *stand_in_of(const struct watch *watch);
/* Cause an event for the programs that watch. */
void replay(const struct watch *watch, const struct inotify_event *event);
/* Cause both events of a move, with one cookie. */
void replay_move(const struct watch *from, const struct inotify_event *old, const struct watch *to, const struct inotify_event *new);

#endif
