/* The memory that each process holds on each device. CUDA writes it, and NVML reads it.
 *
 * All processes map the file `ledger`. A process holds a record lock on each of its entries, so its memory is free as
 * soon as it has ended, however it ends. Without the file, a process counts only its own memory.
 */

#include <sys/mman.h>

#define ENTRIES_MAX 256

typedef struct {
    int pid, place; /* place: in the list of devices */
    long long bytes;
} Entry;

static int ledger_fd = -1; /* never closed, which would release the locks */

static Entry *ledger(void)
{
    static Entry *entries;
    if (!entries) {
        ledger_fd = open_at_home("ledger", O_RDWR);
        int sharing = ledger_fd < 0 ? MAP_PRIVATE | MAP_ANONYMOUS : MAP_SHARED;
        entries = mmap(NULL, ENTRIES_MAX * sizeof(Entry), PROT_READ | PROT_WRITE, sharing, ledger_fd, 0);
    }
    return entries;
}

static struct flock lock_of(int entry) { return (struct flock){.l_type = F_WRLCK, .l_start = entry, .l_len = 1}; }

static int is_held(int entry)
{
    struct flock lock = lock_of(entry);
    if (!ledger()[entry].pid)
        return 0;
    return ledger()[entry].pid == getpid() || (fcntl(ledger_fd, F_GETLK, &lock) == 0 && lock.l_type != F_UNLCK);
}

static int ledger_has(int entry, int place) { return ledger()[entry].place == place && is_held(entry); }

static long long ledger_total(int place)
{
    long long total = 0;
    for (int entry = 0; entry < ENTRIES_MAX; entry++)
        if (ledger_has(entry, place))
            total += ledger()[entry].bytes;
    return total;
}

/* Returns a new entry of this process, or NULL if there are too many. */
__attribute__((unused)) static Entry *ledger_claim(int place)
{
    for (int entry = 0; entry < ENTRIES_MAX; entry++) {
        struct flock lock = lock_of(entry);
        if (!is_held(entry) && (ledger_fd < 0 || fcntl(ledger_fd, F_SETLK, &lock) == 0)) {
            ledger()[entry] = (Entry){getpid(), place, 0};
            return &ledger()[entry];
        }
    }
    return NULL;
}
