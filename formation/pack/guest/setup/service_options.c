/* Reads the settings with which the image or the VM tells the runtime how to treat the service. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>

#include "../agent.h"

enum {
    /* Docker's default, as in formation/core/model/process.py. */
    STOP_TIMEOUT_S_DEFAULT = 10,
};

int service_option(const char *name, int fallback) {
    for (const char *const *file = (const char *[]){"/image/env", "/vm/env", NULL}; *file; file++) {
        size_t size = 0, name_size = strlen(name);
        char *data = read_file(home, *file, &size);
        for (char *item = data; item && item < data + size; item += strlen(item) + 1)
            if (!strncmp(item, name, name_size) && item[name_size] == '=') fallback = atoi(item + name_size + 1);
        free(data);
    }
    return fallback;
}

int stop_timeout_s(const char *directory) {
    const char *text = read_file(directory, "/vm/stop_timeout_s", &(size_t){0});
    return text ? atoi(text) : STOP_TIMEOUT_S_DEFAULT;
}
