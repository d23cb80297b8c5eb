/* LD_PRELOAD library that adds an offset to a daemon's wall clock; see clocks.py.
 *
 * The offset is an int64 of seconds in the file "<--data-root>.clock". As with `date --set`,
 * monotonic clocks are not affected. Neither are processes without that argument.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *offset_s;

__attribute__((constructor)) static void map_offset(int argc, char **argv) {
    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i - 1], "--data-root") != 0) continue;
        char path[PATH_MAX];
        snprintf(path, sizeof path, "%s.clock", argv[i]);
        int file = open(path, O_RDONLY);
        offset_s = mmap(NULL, sizeof *offset_s, PROT_READ, MAP_SHARED, file, 0);
        if (offset_s == MAP_FAILED) abort();
        close(file);
    }
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (offset_s && clock == CLOCK_REALTIME) now->tv_sec += *offset_s;
    return result;
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(result, &now);
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}
