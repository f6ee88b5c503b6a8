/* Preloaded into a daemon. $BAD_HOST/clock has the error of its wall clock in seconds, as 8 bytes, and each sync lasts
   for as long as $BAD_HOST/stalled exists. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile long *error_seconds;
static char stalled[4096];
static int (*real_clock)(clockid_t, struct timespec *);

/* tests/forking calls this again in each fork. */
__attribute__((constructor)) void read_environment(void) {
    char path[4096];
    const char *home = getenv("BAD_HOST");
    if (!home) return;
    snprintf(stalled, sizeof stalled, "%s/stalled", home);
    snprintf(path, sizeof path, "%s/clock", home);
    int fd = open(path, O_RDONLY);
    if (fd < 0) return;
    error_seconds = mmap(NULL, 8, PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (!real_clock) real_clock = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real_clock(clock, now);
    if (clock == CLOCK_REALTIME && error_seconds) now->tv_sec += *error_seconds;
    return result;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (copy) *copy = now.tv_sec;
    return now.tv_sec;
}

int fsync(int fd) {
    while (!access(stalled, F_OK)) usleep(20000);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) { return fsync(fd); }
