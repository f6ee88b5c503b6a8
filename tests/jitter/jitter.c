// Preloaded into every process by ./run: pauses where a busy machine may take the processor away, so that a race which
// a test loses once in a hundred runs is lost in most. No call has another result for it.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum {
  PAUSE_MS_MIN = PAUSE_MS_MAX / 4,  // which ./run defines
  // A replica begins slowly: that is when tests look for its first line, its file, its port and its signal handler.
  SLOW_CALLS_OF_A_RUN = 6,
  // All else pauses at one call in so many, and then not for a while: a flood of writes must still come to its end.
  ONE_IN = 12,
  UNDISTURBED_MS = 4 * PAUSE_MS_MAX,
};

static _Atomic int slow_calls;
static _Atomic long undisturbed_until_ms;

static void pause_perhaps(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  long now_ms = now.tv_sec * 1000 + now.tv_nsec / 1000000;
  unsigned seed = now.tv_nsec;
  if (slow_calls > 0) {
    slow_calls--;
  } else if (now_ms < undisturbed_until_ms || rand_r(&seed) % ONE_IN) {
    return;
  }
  undisturbed_until_ms = now_ms + UNDISTURBED_MS;
  int before = errno;
  usleep((PAUSE_MS_MIN + rand_r(&seed) % (PAUSE_MS_MAX - PAUSE_MS_MIN)) * 1000);
  errno = before;
}

__attribute__((constructor)) static void begin(void) {
  if (getenv("GPULAYER_SANDBOX")) {
    slow_calls = SLOW_CALLS_OF_A_RUN;
    if (getpid() == getpgrp()) pause_perhaps();  // its first process alone: it may have thousands
  }
}

#define PAUSED(type, name, parameters, arguments) \
  type name parameters {                          \
    static type(*real) parameters;                \
    if (!real) real = dlsym(RTLD_NEXT, #name);    \
    pause_perhaps();                              \
    return real arguments;                        \
  }

PAUSED(ssize_t, write, (int fd, const void *bytes, size_t count), (fd, bytes, count))
PAUSED(ssize_t, send, (int fd, const void *bytes, size_t count, int flags), (fd, bytes, count, flags))
PAUSED(int, listen, (int fd, int backlog), (fd, backlog))
PAUSED(int, fsync, (int fd), (fd))
PAUSED(int, fdatasync, (int fd), (fd))
PAUSED(int, rename, (const char *from, const char *to), (from, to))
PAUSED(int, unlink, (const char *path), (path))
