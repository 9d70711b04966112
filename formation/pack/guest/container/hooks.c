/* Runs the `post_start` and `pre_stop` commands in a container. Their output goes to its log. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "container.h"

static int run_hook(char *payload, size_t size) {
    int reports[2];
    pid_t reaper = pipe2(reports, O_CLOEXEC) ? -1 : fork_beside_service(reports[1]);
    if (reaper < 0) return NOT_RUN_STATUS;
    if (!reaper) {
        if (!is_about_to_join()) _exit(NOT_RUN_STATUS);
        reset_signals();
        set_oom_score("0");
        dup2(open("/dev/null", O_RDONLY | O_CLOEXEC), 0);
        begin_program(payload, size);
    }
    close(reports[1]);
    /* The reaper itself stays for as long as the hook's background processes do. */
    struct reaper_report news = {.program = -1};
    while (news.program && read(reports[0], &news, sizeof news) == sizeof news) continue;
    close(reports[0]);
    return news.program ? NOT_RUN_STATUS : exit_status_of(news.status);
}

int run_hooks(const char *kind) {
    for (int index = 0;; index++) {
        size_t size;
        char *payload = read_file(home, formatted("/container/%s.%d", kind, index), &size);
        if (!payload) return 0;
        int status = run_hook(payload, size);
        if (!status) continue;
        report("note %s hook %d ended with status %d", kind, index + 1, status);
        return status;
    }
}
