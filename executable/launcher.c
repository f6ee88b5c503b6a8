/* The first part of the single executable: unpack the appended bundle once, then exec the program in it.
 *
 * The process keeps its pid, so systemd and signals see the real program, and the file is not busy afterwards, so it
 * can be overwritten. The bundle is a gzip stream of records, each a line "KIND SIZE PATH" and SIZE bytes. KIND is d
 * (directory), f (file), x (executable file) or l (symbolic link, whose bytes are the target).
 *
 * As pid 1 of a container, the launcher stays as the program's parent and acts as init.
 *
 * pack.py defines BUNDLE_NAME (the version and a digest) and BUNDLE_BYTES. entry.py removes unused versions.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <unistd.h>
#include <zlib.h>

#define VARIABLE "GPULAYER_UNPACK_DIR"
#define HINT "set " VARIABLE " to a directory that only you can write, on a file system that allows executables"
/* In a user namespace, root's directories appear to belong to this user. */
#define OVERFLOW_UID 65534
#define LOCK_TRIES_MAX 1200
#define LOCK_RETRY_MICROSECONDS 50000

static char partial[PATH_MAX];

static int remove_entry(const char *path, const struct stat *status, int kind, struct FTW *place) {
    return remove(path);
}

static void remove_partial(void) {
    if (partial[0]) nftw(partial, remove_entry, 16, FTW_DEPTH | FTW_PHYS);
    partial[0] = 0;
}

__attribute__((noreturn, format(printf, 2, 3))) static void fail(const char *hint, const char *format, ...) {
    va_list arguments;
    va_start(arguments, format);
    fputs("gpulayer: ", stderr);
    vfprintf(stderr, format, arguments);
    fprintf(stderr, "\nhint: %s\n", hint);
    remove_partial();
    exit(1);
}

__attribute__((noreturn)) static void fail_damaged(void) {
    fail("copy the file to this host again", "the executable is truncated or damaged");
}

__attribute__((noreturn)) static void fail_writing(void) {
    fail("free 100 MB there, or " HINT, "cannot unpack into %s: %s", partial, strerror(errno));
}

static void join(char out[PATH_MAX], const char *directory, const char *name) {
    if (snprintf(out, PATH_MAX, "%s/%s", directory, name) >= PATH_MAX) fail(HINT, "the path %s is too long", directory);
}

/* Create `wanted` and resolve it into `base`. Return NULL, or the reason why it must not hold programs. */
static const char *prepare_base(const char *wanted, char base[PATH_MAX]) {
    char path[PATH_MAX];
    struct stat status;
    struct statvfs mount;
    if (wanted[0] != '/') return "it is not an absolute path";
    join(path, wanted, "");
    for (char *slash = strchr(path + 1, '/'); slash; slash = strchr(slash + 1, '/')) {
        *slash = 0;
        if (access(path, F_OK) && mkdir(path, 0700) && errno != EEXIST) return strerror(errno);
        *slash = '/';
    }
    /* Another user could plant a link in /tmp, to a directory of ours that has other content. */
    if (lstat(wanted, &status)) return strerror(errno);
    if (status.st_uid != geteuid() && !(S_ISLNK(status.st_mode) && status.st_uid == 0)) return "another user owns it";
    if (!realpath(wanted, base) || stat(base, &status) || statvfs(base, &mount)) return strerror(errno);
    if (!S_ISDIR(status.st_mode)) return strerror(ENOTDIR);
    if (status.st_uid != geteuid()) return "another user owns it";
    if (status.st_mode & (S_IWGRP | S_IWOTH)) return "other users can write to it";
    if (mount.f_flag & ST_NOEXEC) return "its file system is mounted noexec";
    /* These have a meaning in the dynamic linker's search path. */
    if (strpbrk(base, ":;$")) return "its path contains one of : ; $";
    strcpy(path, base);
    for (char *slash; (slash = strrchr(path, '/')) > path;) {
        *slash = 0;
        if (stat(path, &status)) return strerror(errno);
        int is_trusted = status.st_uid == 0 || status.st_uid == geteuid() || status.st_uid == OVERFLOW_UID;
        /* With umask 002, a user's directories are writable by that user's private group. */
        mode_t others = status.st_gid == getegid() ? S_IWOTH : S_IWGRP | S_IWOTH;
        if (!is_trusted || (status.st_mode & others && !(status.st_mode & S_ISVTX)))
            return "another user can replace one of its parent directories";
    }
    join(path, base, BUNDLE_NAME);
    return access(path, F_OK) && access(base, W_OK) ? strerror(errno) : NULL;
}

static void choose_base(char base[PATH_MAX]) {
    char wanted[PATH_MAX] = "/var/lib/gpulayer-runtime", fallback[PATH_MAX];
    const char *named = getenv(VARIABLE), *data = getenv("XDG_DATA_HOME"), *home = getenv("HOME"), *problem;
    if (named && named[0]) {
        if ((problem = prepare_base(named, base))) fail(HINT, "cannot unpack into %s: %s", named, problem);
        return;
    }
    if (geteuid() != 0) {
        if (data && data[0] == '/') join(wanted, data, "gpulayer-runtime");
        else join(wanted, home && home[0] ? home : "~", ".local/share/gpulayer-runtime");
    }
    if (!(problem = prepare_base(wanted, base))) return;
    snprintf(fallback, sizeof fallback, "/var/tmp/gpulayer-runtime-%u", geteuid());
    if (prepare_base(fallback, base)) fail(HINT, "cannot unpack into %s: %s", wanted, problem);
}

static void unpack_file(gzFile bundle, const char *path, size_t size, mode_t mode) {
    static char buffer[1 << 16];
    int fd = open(path, O_WRONLY | O_CREAT | O_EXCL, mode);
    if (fd < 0) fail_writing();
    while (size) {
        int count = gzread(bundle, buffer, size < sizeof buffer ? size : sizeof buffer);
        if (count <= 0) fail_damaged();
        size -= count;
        for (ssize_t done = 0, part; done < count; done += part)
            if ((part = write(fd, buffer + done, count - done)) < 0) fail_writing();
    }
    /* Otherwise a power failure could leave a version that looks complete, with empty files. */
    if (fsync(fd) || close(fd)) fail_writing();
}

/* Read the whole bundle first, so that gzip's checksum has passed before any of its paths is used. */
static gzFile open_bundle(void) {
    static char buffer[1 << 16];
    int fd = open("/proc/self/exe", O_RDONLY | O_CLOEXEC), error;
    if (fd < 0) fail("mount /proc, and make the file readable", "cannot read /proc/self/exe: %s", strerror(errno));
    gzFile bundle = lseek(fd, -(off_t)BUNDLE_BYTES, SEEK_END) < 0 ? NULL : gzdopen(fd, "rb");
    if (!bundle || gzdirect(bundle)) fail_damaged();
    while (gzread(bundle, buffer, sizeof buffer) > 0) continue;
    gzerror(bundle, &error);
    if (error != Z_OK || gzrewind(bundle)) fail_damaged();
    return bundle;
}

/* Return whether every file is still there. A cleaner of old files may have removed some. */
static int is_complete(const char *directory) {
    char name[PATH_MAX], path[PATH_MAX];
    join(path, directory, "MANIFEST");
    FILE *manifest = fopen(path, "re");
    if (!manifest) return 0;
    int is_there = 1;
    while (is_there && fgets(name, sizeof name, manifest)) {
        name[strcspn(name, "\n")] = 0;
        join(path, directory, name);
        is_there = !access(path, F_OK);
    }
    fclose(manifest);
    return is_there;
}

static void unpack(const char *base, const char *directory) {
    char line[PATH_MAX], path[PATH_MAX], target[PATH_MAX], kind;
    size_t size;
    int name;
    gzFile bundle = open_bundle();
    mode_t mask = umask(077);
    join(path, base, ".partial-XXXXXX");
    strcpy(partial, path);
    if (!mkdtemp(partial)) fail_writing();
    while (gzgets(bundle, line, sizeof line)) {
        line[strcspn(line, "\n")] = 0;
        if (sscanf(line, "%c %zu %n", &kind, &size, &name) != 2) fail_damaged();
        join(path, partial, line + name);
        if (kind == 'd') {
            if (mkdir(path, 0700)) fail_writing();
        } else if (kind == 'l') {
            if (size >= sizeof target || gzread(bundle, target, size) != (int)size) fail_damaged();
            target[size] = 0;
            if (symlink(target, path)) fail_writing();
        } else {
            unpack_file(bundle, path, size, kind == 'x' ? 0700 : 0600);
        }
    }
    gzclose(bundle);
    umask(mask);
    if (!is_complete(directory)) nftw(directory, remove_entry, 16, FTW_DEPTH | FTW_PHYS);
    /* If the directory exists, another host that shares this file system was faster. */
    if (rename(partial, directory) && errno != ENOTEMPTY && errno != EEXIST) fail_writing();
    remove_partial();
}

/* The lock only saves work, so a file system without locks and a stuck holder are both ignored. */
static void unpack_once(const char *base, const char *directory) {
    char path[PATH_MAX];
    join(path, base, ".lock");
    int lock = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    for (int tries = 0; tries < LOCK_TRIES_MAX && flock(lock, LOCK_EX | LOCK_NB) && errno == EWOULDBLOCK; tries++)
        usleep(LOCK_RETRY_MICROSECONDS);
    if (!is_complete(directory)) {
        unpack(base, directory);
        setenv("_GPULAYER_UNPACKED", "1", 1);
    }
    close(lock);
}

/* Record this host's last use of the version. The directory may be read-only. */
static void mark_used(const char *directory) {
    char name[PATH_MAX], path[PATH_MAX];
    struct utsname host;
    uname(&host);
    snprintf(name, sizeof name, "used-by-%s", host.nodename);
    join(path, directory, name);
    int fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    futimens(fd, NULL);
    close(fd);
}

/* Return in a child process. The parent forwards signals to that child, reaps orphans, and exits with the child's code. */
static void fork_below_init(void) {
    sigset_t handled, before;
    int numbers[] = {SIGCHLD, SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2}, status;
    siginfo_t received;
    sigemptyset(&handled);
    for (size_t i = 0; i < sizeof numbers / sizeof *numbers; i++) sigaddset(&handled, numbers[i]);
    signal(SIGCHLD, SIG_DFL);
    sigprocmask(SIG_BLOCK, &handled, &before);
    pid_t child = fork();
    if (child < 0) fail("raise the container's limit on processes", "cannot fork: %s", strerror(errno));
    if (child == 0) {
        sigprocmask(SIG_SETMASK, &before, NULL);
        return;
    }
    for (;;) {
        int number = sigwaitinfo(&handled, &received);
        /* A terminal signals the whole process group, so the child already has what the kernel sent. */
        if (number > 0 && number != SIGCHLD && received.si_code != SI_KERNEL) kill(child, number);
        for (pid_t ended; (ended = waitpid(-1, &status, WNOHANG)) > 0;)
            if (ended == child) exit(WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status));
    }
}

int main(int argc, char **argv) {
    char base[PATH_MAX], directory[PATH_MAX], program[PATH_MAX], python[PATH_MAX], entry[PATH_MAX], own[PATH_MAX] = "";
    if (getpid() == 1) fork_below_init();
    choose_base(base);
    join(directory, base, BUNDLE_NAME);
    if (!is_complete(directory)) unpack_once(base, directory);
    mark_used(directory);
    if (readlink("/proc/self/exe", own, sizeof own - 1) < 0)
        fail("mount /proc", "cannot read /proc/self/exe: %s", strerror(errno));
    setenv("_GPULAYER_EXECUTABLE", own, 1);
    /* The program is a Python. Its command line is that of an installed package, by which other gpulayers know it. */
    join(program, directory, "gpulayer");
    join(python, directory, "python");
    join(entry, directory, "bin/gpulayer");
    char **arguments = calloc(argc + 4, sizeof *arguments);
    if (!arguments) fail("free some memory", "out of memory");
    arguments[0] = python;
    arguments[1] = "-I";
    arguments[2] = entry;
    for (int i = 1; i < argc; i++) arguments[i + 2] = argv[i];
    execv(program, arguments);
    fail("delete that directory, so that it is unpacked again", "cannot run %s: %s", program, strerror(errno));
}
