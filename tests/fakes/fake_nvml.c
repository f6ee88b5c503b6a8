/* A fake libnvidia-ml.so.1 that answers from a text file, which a test may replace at any time.
 *
 * tests/fakes/nvml.py writes the file and defines its format. It is beside the library's directory, because a job does
 * not inherit the daemon's environment. FAKE_NVML_STATE names it for a library that is elsewhere. With -DOLD, the library
 * lacks the functions that drivers before 2020 lack. Only the functions that gpulayer, PyTorch and vLLM call are
 * implemented, so any other fails to resolve.
 */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum {
    SUCCESS = 0,
    UNINITIALIZED = 1,
    INVALID_ARGUMENT = 2,
    NOT_SUPPORTED = 3,
    NOT_FOUND = 6,
    INSUFFICIENT_SIZE = 7,
    TIMEOUT = 10,
    FUNCTION_NOT_FOUND = 13,
};

#define DEVICES_MAX 2048
#define LINKS_MAX 36
#define PROCESSES_MAX 64
#define RULES_MAX 64
#define TEXT_MAX 256
#define XIDS_MAX 16

typedef struct {
    unsigned pid;
    unsigned long long bytes;
} Process;

enum { COMPUTE, GRAPHICS, MPS, KINDS };

typedef struct {
    unsigned count;
    Process listed[PROCESSES_MAX];
    unsigned flood; /* the number of extra fake processes */
} Processes;

typedef struct {
    int is_active, type; /* 0 GPU, 2 switch */
    char pci[32];
} Link;

/* A GPU, or a MIG instance (`parent` is its GPU's index in the list). */
typedef struct {
    int parent, mig; /* mig: -1 unsupported, 0 off, 1 on */
    char uuid[TEXT_MAX], name[TEXT_MAX], pci[32];
    unsigned long long memory, used;
    unsigned long long reserved; /* the driver keeps it, so CUDA's total is smaller than NVML's */
    int capability_major, capability_minor;
    int ecc, retired, remap[4]; /* -1: not supported */
    int fault, handle_error;
    int busy, recovery, compute_mode, fabric_state, fabric_status;
    unsigned xids[XIDS_MAX], xid_count;
    unsigned slices, gpu_instance, compute_instance;
    Link links[LINKS_MAX];
    unsigned link_count;
    Processes processes[KINDS];
} Device;

/* An override of one function, on all devices or on one (counted from 0). */
typedef struct {
    char function[64], action[16];
    int value, gpu;
} Rule;

static struct {
    char driver[TEXT_MAX], print[TEXT_MAX], answer[TEXT_MAX];
    int cuda, init, is_frozen, has_wide_processes;
    unsigned device_count, rule_count;
    Device devices[DEVICES_MAX];
    Rule rules[RULES_MAX];
} state;

static int is_initialised; /* a count: vLLM nests its uses when CUDA_VISIBLE_DEVICES has UUIDs */
static unsigned frozen_count; /* GPUs at nvmlInit: a real library sees no others until it is initialised again */

/* --- the state file ------------------------------------------------------------------------------------------------ */

static void copy(char *to, size_t size, const char *from)
{
    size_t length = 0; /* \xNN is a byte: this allows names that are not valid text */
    for (; *from && length < size - 1; from++) {
        unsigned byte;
        if (from[0] == '\\' && from[1] == 'x' && sscanf(from + 2, "%2x", &byte) == 1) {
            to[length++] = (char)byte;
            from += 3;
        } else {
            to[length++] = *from;
        }
    }
    to[length] = 0;
}

static void read_processes(Processes *processes, char *words)
{
    for (char *word = strtok(words, " "); word && processes->count < PROCESSES_MAX; word = strtok(NULL, " ")) {
        Process *process = &processes->listed[processes->count];
        if (sscanf(word, "%u:%llu", &process->pid, &process->bytes) == 2)
            processes->count++;
        else if (sscanf(word, "%u:?", &process->pid) == 1) { /* memory use is not reported */
            process->bytes = ~0ULL;
            processes->count++;
        }
    }
}

static void read_rule(const char *words)
{
    Rule *rule = &state.rules[state.rule_count];
    rule->gpu = -1;
    if (state.rule_count < RULES_MAX &&
        sscanf(words, "%63s %15s %d %d", rule->function, rule->action, &rule->value, &rule->gpu) >= 2)
        state.rule_count++;
}

static void read_line(char *line)
{
    char *value = strchr(line, ' ');
    if (value)
        *value++ = 0;
    else
        value = "";
    Device *device = state.device_count ? &state.devices[state.device_count - 1] : NULL;

    if (!strcmp(line, "driver")) copy(state.driver, TEXT_MAX, value);
    else if (!strcmp(line, "cuda")) state.cuda = atoi(value);
    else if (!strcmp(line, "init")) state.init = atoi(value);
    else if (!strcmp(line, "frozen")) state.is_frozen = atoi(value);
    else if (!strcmp(line, "wide")) state.has_wide_processes = atoi(value);
    else if (!strcmp(line, "print")) copy(state.print, TEXT_MAX, value);
    else if (!strcmp(line, "answer")) copy(state.answer, TEXT_MAX, value);
    else if (!strcmp(line, "rule")) read_rule(value);
    else if (!strcmp(line, "device") && state.device_count < DEVICES_MAX) {
        device = &state.devices[state.device_count++];
        memset(device, 0, sizeof *device);
        device->parent = atoi(value); /* -1: a GPU */
        device->mig = device->ecc = device->retired = device->remap[0] = -1;
    } else if (!device) return;
    else if (!strcmp(line, "uuid")) copy(device->uuid, TEXT_MAX, value);
    else if (!strcmp(line, "name")) copy(device->name, TEXT_MAX, value);
    else if (!strcmp(line, "pci")) copy(device->pci, sizeof device->pci, value);
    else if (!strcmp(line, "memory")) device->memory = strtoull(value, NULL, 10);
    else if (!strcmp(line, "capability")) sscanf(value, "%d.%d", &device->capability_major, &device->capability_minor);
    else if (!strcmp(line, "ecc")) device->ecc = atoi(value);
    else if (!strcmp(line, "retired")) device->retired = atoi(value);
    else if (!strcmp(line, "remap"))
        sscanf(value, "%d %d %d %d", &device->remap[0], &device->remap[1], &device->remap[2], &device->remap[3]);
    else if (!strcmp(line, "recovery")) device->recovery = atoi(value);
    else if (!strcmp(line, "used")) device->used = strtoull(value, NULL, 10);
    else if (!strcmp(line, "reserved")) device->reserved = strtoull(value, NULL, 10);
    else if (!strcmp(line, "busy")) device->busy = atoi(value);
    else if (!strcmp(line, "mode")) device->compute_mode = atoi(value);
    else if (!strcmp(line, "fabric")) sscanf(value, "%d %d", &device->fabric_state, &device->fabric_status);
    else if (!strcmp(line, "xid") && device->xid_count < XIDS_MAX) device->xids[device->xid_count++] = atoi(value);
    else if (!strcmp(line, "fault")) device->fault = atoi(value);
    else if (!strcmp(line, "handle")) device->handle_error = atoi(value);
    else if (!strcmp(line, "mig")) device->mig = atoi(value);
    else if (!strcmp(line, "ids")) sscanf(value, "%u %u", &device->gpu_instance, &device->compute_instance);
    else if (!strcmp(line, "slices")) device->slices = (unsigned)atoi(value);
    else if (!strcmp(line, "link") && device->link_count < LINKS_MAX) {
        Link *link = &device->links[device->link_count++];
        sscanf(value, "%d %d %31s", &link->is_active, &link->type, link->pci);
    } else if (!strcmp(line, "compute")) read_processes(&device->processes[COMPUTE], value);
    else if (!strcmp(line, "graphics")) read_processes(&device->processes[GRAPHICS], value);
    else if (!strcmp(line, "mps")) read_processes(&device->processes[MPS], value);
    else if (!strcmp(line, "flood")) device->processes[COMPUTE].flood = (unsigned)strtoul(value, NULL, 10);
}

static const char *state_path(void)
{
    static const char *found;
    if (!found) {
        Dl_info self;
        char *beside;
        dladdr((void *)state_path, &self);
        if (asprintf(&beside, "%s/../state", dirname(strdup(self.dli_fname))) < 0)
            abort();
        const char *named = getenv("FAKE_NVML_STATE");
        found = named && access(beside, F_OK) != 0 ? strdup(named) : beside;
    }
    return found;
}

/* Opens a path that is relative to the directory of the state file. */
static int open_at_home(const char *name, int flags)
{
    char directory[PATH_MAX], path[2 * PATH_MAX];
    snprintf(directory, sizeof directory, "%s", state_path());
    snprintf(path, sizeof path, "%s/%s", dirname(directory), name);
    return open(path, flags | O_CLOEXEC);
}

#include "cuda/ledger.c"

static void reload(void)
{
    static struct stat last;
    const char *path = state_path();
    struct stat now;
    if (stat(path, &now) != 0)
        return;
    if (now.st_ino == last.st_ino && now.st_mtim.tv_sec == last.st_mtim.tv_sec &&
        now.st_mtim.tv_nsec == last.st_mtim.tv_nsec && now.st_size == last.st_size)
        return;
    FILE *file = fopen(path, "re");
    if (!file)
        return;
    last = now;
    state.driver[0] = state.print[0] = state.answer[0] = 0;
    state.cuda = state.init = state.is_frozen = 0;
    state.device_count = state.rule_count = 0;
    static char line[8192];
    while (fgets(line, sizeof line, file)) {
        line[strcspn(line, "\n")] = 0;
        read_line(line);
    }
    fclose(file);
}

/* --- what every function begins with ------------------------------------------------------------------------------- */

static const Rule *rule_of(const char *function, int gpu)
{
    for (unsigned i = 0; i < state.rule_count; i++) {
        const Rule *rule = &state.rules[i];
        if (!strcmp(rule->function, function) && (rule->gpu < 0 || rule->gpu == gpu))
            return rule;
    }
    return NULL;
}

static int obey_rules(const char *function, int gpu)
{
    reload();
    const Rule *rule = rule_of(function, gpu);
    if (!rule)
        return SUCCESS;
    if (!strcmp(rule->action, "error"))
        return rule->value;
    if (!strcmp(rule->action, "missing"))
        return FUNCTION_NOT_FOUND;
    if (!strcmp(rule->action, "abort"))
        abort();
    if (!strcmp(rule->action, "crash"))
        *(volatile int *)8 = 0;
    if (!strcmp(rule->action, "exit"))
        _exit(rule->value);
    if (!strcmp(rule->action, "delay"))
        usleep((useconds_t)rule->value * 1000);
    while (rule && !strcmp(rule->action, "hang")) { /* until the test removes the rule */
        usleep(10000);
        reload();
        rule = rule_of(function, gpu);
    }
    return SUCCESS;
}

/* A handle is the device's index in the list + 1. */
static Device *device_of(void *handle)
{
    uintptr_t place = (uintptr_t)handle;
    return place >= 1 && place <= state.device_count ? &state.devices[place - 1] : NULL;
}

/* The list position of the index-th GPU, or of the index-th instance of a GPU; -1 if there is none. */
static int place_of(int parent, unsigned index)
{
    unsigned seen = 0;
    for (unsigned i = 0; i < state.device_count; i++)
        if (state.devices[i].parent == parent && seen++ == index)
            return (int)i;
    return -1;
}

static unsigned count_of(int parent)
{
    unsigned count = 0;
    for (unsigned i = 0; i < state.device_count; i++)
        count += state.devices[i].parent == parent;
    return count;
}

static int gpu_of(void *handle)
{
    uintptr_t place = (uintptr_t)handle;
    int gpu = 0;
    for (uintptr_t i = 0; i + 1 < place && i < state.device_count; i++)
        gpu += state.devices[i].parent < 0;
    return gpu;
}

static int begin(const char *function, void *handle, Device **device)
{
    if (!is_initialised)
        return UNINITIALIZED;
    int error = obey_rules(function, gpu_of(handle));
    if (error)
        return error;
    *device = device_of(handle);
    if (!*device)
        return INVALID_ARGUMENT;
    return (*device)->fault;
}

#define BEGIN(handle)                                                                                                  \
    Device *device;                                                                                                    \
    int begun = begin(__func__, handle, &device);                                                                      \
    if (begun)                                                                                                         \
    return begun

#define BEGIN_WITHOUT_DEVICE()                                                                                         \
    int begun = is_initialised ? obey_rules(__func__, -1) : UNINITIALIZED;                                             \
    if (begun)                                                                                                         \
    return begun

static int give(const char *text, char *to, unsigned size)
{
    if (strlen(text) >= size)
        return INSUFFICIENT_SIZE;
    strcpy(to, text);
    return SUCCESS;
}

/* --- the library --------------------------------------------------------------------------------------------------- */

/* A real library keeps the device files open from its first nvmlInit to its last nvmlShutdown. */
static int device_files[DEVICES_MAX + 1];
static int device_file_count;

static void hold_device_file(const char *name)
{
    char path[64];
    snprintf(path, sizeof path, "root/dev/%s", name);
    /* No driver is behind the file, so an allowed open fails with ENXIO. Only O_PATH can hold it then. */
    int fd = open_at_home(path, O_RDWR);
    if (fd < 0 && errno == ENXIO)
        fd = open_at_home(path, O_PATH);
    if (fd >= 0)
        device_files[device_file_count++] = fd;
}

static void hold_device_files(void)
{
    hold_device_file("nvidiactl");
    for (unsigned gpu = 0; gpu < count_of(-1); gpu++) {
        char name[32];
        snprintf(name, sizeof name, "nvidia%u", gpu);
        hold_device_file(name);
    }
}

int nvmlInitWithFlags(unsigned flags)
{
    (void)flags;
    int error = obey_rules(__func__, -1);
    if (error || state.init)
        return error ? error : state.init;
    if (!is_initialised++)
        hold_device_files();
    frozen_count = count_of(-1);
    return SUCCESS;
}

int nvmlInit_v2(void) { return nvmlInitWithFlags(0); }

int nvmlInit(void) { return nvmlInitWithFlags(0); }

int nvmlShutdown(void)
{
    BEGIN_WITHOUT_DEVICE();
    is_initialised--;
    while (!is_initialised && device_file_count)
        close(device_files[--device_file_count]);
    return SUCCESS;
}

const char *nvmlErrorString(int code)
{
    static char text[32];
    snprintf(text, sizeof text, "fake error %d", code);
    return text;
}

int nvmlSystemGetDriverVersion(char *to, unsigned size)
{
    BEGIN_WITHOUT_DEVICE();
    if (*state.print) {
        printf("%s\n", state.print);
        fflush(stdout);
    }
    for (int fd = 3; *state.answer && fd < 32; fd++) { /* write to every pipe, as a corrupt library might */
        struct stat open;
        if (fstat(fd, &open) == 0 && S_ISFIFO(open.st_mode))
            dprintf(fd, "%s\n", state.answer);
    }
    return give(state.driver, to, size);
}

int nvmlSystemGetCudaDriverVersion_v2(int *version)
{
    BEGIN_WITHOUT_DEVICE();
    *version = state.cuda;
    return SUCCESS;
}

int nvmlDeviceGetCount_v2(unsigned *count)
{
    BEGIN_WITHOUT_DEVICE();
    *count = count_of(-1);
    if (state.is_frozen && *count > frozen_count)
        *count = frozen_count;
    return SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **handle)
{
    if (!is_initialised)
        return UNINITIALIZED;
    int error = obey_rules(__func__, (int)index);
    if (error)
        return error;
    int place = place_of(-1, index);
    if (place < 0)
        return INVALID_ARGUMENT;
    *handle = (void *)(uintptr_t)(place + 1);
    return state.devices[place].handle_error;
}

int nvmlDeviceGetHandleByUUID(const char *uuid, void **handle)
{
    BEGIN_WITHOUT_DEVICE();
    for (uintptr_t place = 0; place < state.device_count; place++)
        if (!strcmp(state.devices[place].uuid, uuid)) {
            *handle = (void *)(place + 1);
            return SUCCESS;
        }
    return NOT_FOUND;
}

/* The domain, which comes first, may have four or eight digits. */
int nvmlDeviceGetHandleByPciBusId_v2(const char *bus_id, void **handle)
{
    BEGIN_WITHOUT_DEVICE();
    for (uintptr_t place = 0; place < state.device_count; place++)
        if (!strcasecmp(strchrnul(state.devices[place].pci, ':'), strchrnul(bus_id, ':'))) {
            *handle = (void *)(place + 1);
            return SUCCESS;
        }
    return NOT_FOUND;
}

/* --- one device ---------------------------------------------------------------------------------------------------- */

int nvmlDeviceGetUUID(void *handle, char *to, unsigned size)
{
    BEGIN(handle);
    return give(device->uuid, to, size);
}

int nvmlDeviceGetName(void *handle, char *to, unsigned size)
{
    BEGIN(handle);
    return give(device->name, to, size);
}

int nvmlDeviceGetMemoryInfo(void *handle, unsigned long long memory[3])
{
    BEGIN(handle);
    memory[0] = device->memory;
    memory[2] = device->used + device->reserved + ledger_total(device - state.devices);
    memory[1] = memory[0] - memory[2];
    return SUCCESS;
}

#ifndef OLD
typedef struct {
    unsigned version;
    unsigned long long total, reserved, free, used;
} MemoryV2;

/* From driver 510. Unlike the first version, it does not count what the driver reserves as used. */
int nvmlDeviceGetMemoryInfo_v2(void *handle, MemoryV2 *memory)
{
    BEGIN(handle);
    memory->total = device->memory;
    memory->reserved = device->reserved;
    memory->used = device->used + ledger_total(device - state.devices);
    memory->free = memory->total - memory->reserved - memory->used;
    return SUCCESS;
}
#endif

int nvmlDeviceGetIndex(void *handle, unsigned *index)
{
    BEGIN(handle);
    *index = (unsigned)gpu_of(handle);
    return SUCCESS;
}

int nvmlDeviceGetNumaNodeId(void *handle, unsigned *node)
{
    (void)node;
    BEGIN(handle);
    return NOT_SUPPORTED;
}

int nvmlDeviceGetCudaComputeCapability(void *handle, int *major, int *minor)
{
    BEGIN(handle);
    if (!device->capability_major)
        return NOT_SUPPORTED;
    *major = device->capability_major;
    *minor = device->capability_minor;
    return SUCCESS;
}

typedef struct {
    char legacy[16];
    unsigned domain, bus, device, id, subsystem;
    char bus_id[32];
} Pci;

static void fill(Pci *pci, const char *bus_id)
{
    memset(pci, 0, sizeof *pci);
    strcpy(pci->bus_id, bus_id);
}

int nvmlDeviceGetPciInfo_v3(void *handle, Pci *pci)
{
    BEGIN(handle);
    fill(pci, device->pci);
    return SUCCESS;
}

int nvmlDeviceGetTotalEccErrors(void *handle, int error_type, int counter_type, unsigned long long *count)
{
    BEGIN(handle);
    if (device->ecc < 0)
        return NOT_SUPPORTED;
    *count = error_type == 1 && counter_type == 0 ? (unsigned)device->ecc : 0;
    return SUCCESS;
}

int nvmlDeviceGetRetiredPagesPendingStatus(void *handle, int *is_pending)
{
    BEGIN(handle);
    *is_pending = device->retired;
    return device->retired < 0 ? NOT_SUPPORTED : SUCCESS;
}

static int give_link(Device *device, unsigned link, Link **found)
{
    if (!device->link_count)
        return NOT_SUPPORTED;
    if (link >= device->link_count)
        return INVALID_ARGUMENT;
    *found = &device->links[link];
    return SUCCESS;
}

int nvmlDeviceGetNvLinkState(void *handle, unsigned number, unsigned *is_active)
{
    BEGIN(handle);
    Link *link;
    int error = give_link(device, number, &link);
    if (!error)
        *is_active = (unsigned)link->is_active;
    return error;
}

int nvmlDeviceGetNvLinkRemotePciInfo_v2(void *handle, unsigned number, Pci *pci)
{
    BEGIN(handle);
    Link *link;
    int error = give_link(device, number, &link);
    if (!error)
        fill(pci, link->pci);
    return error;
}

/* --- processes: three layouts of one list ------------------------------------------------------------------------- */

typedef struct {
    unsigned pid;
    unsigned long long bytes;
} ProcessV1;

typedef struct {
    unsigned pid;
    unsigned long long bytes;
    unsigned gpu_instance, compute_instance;
} ProcessV2;

static int give_processes(const Processes *processes, unsigned *count, void *to, size_t size)
{
    unsigned room = to ? *count : 0, total = processes->count + processes->flood;
    *count = total;
    for (unsigned i = 0; i < total && i < room; i++) {
        ProcessV1 *process = (ProcessV1 *)((char *)to + i * size);
        if (size > sizeof(ProcessV1)) /* not in a MIG instance */
            ((ProcessV2 *)process)->gpu_instance = ((ProcessV2 *)process)->compute_instance = ~0U;
        if (i < processes->count) {
            process->pid = processes->listed[i].pid;
            process->bytes = processes->listed[i].bytes;
        } else {
            process->pid = 5000000 + i; /* above any pid that Linux gives */
            process->bytes = 1 << 20;
        }
    }
    return total > room ? INSUFFICIENT_SIZE : SUCCESS;
}

/* Those that the test has listed, and those that really use the fake CUDA. */
static Processes processes_of(const Device *device, int kind)
{
    Processes all = device->processes[kind];
    for (int i = 0; kind == COMPUTE && i < ENTRIES_MAX && all.count < PROCESSES_MAX; i++)
        if (ledger_has(i, device - state.devices))
            all.listed[all.count++] = (Process){ledger()[i].pid, ledger()[i].bytes};
    return all;
}

#define PROCESSES(name, kind, size)                                                                                    \
    int name(void *handle, unsigned *count, void *to)                                                                  \
    {                                                                                                                  \
        BEGIN(handle);                                                                                                 \
        Processes all = processes_of(device, kind);                                                                    \
        return give_processes(&all, count, to, size);                                                                  \
    }

PROCESSES(nvmlDeviceGetComputeRunningProcesses, COMPUTE, sizeof(ProcessV1))
PROCESSES(nvmlDeviceGetGraphicsRunningProcesses, GRAPHICS, sizeof(ProcessV1))

/* --- what old drivers lack ----------------------------------------------------------------------------------------- */

#ifndef OLD

#define V3_SIZE (sizeof(ProcessV2) + (state.has_wide_processes ? 8 : 0))

PROCESSES(nvmlDeviceGetComputeRunningProcesses_v2, COMPUTE, sizeof(ProcessV2))
PROCESSES(nvmlDeviceGetComputeRunningProcesses_v3, COMPUTE, V3_SIZE)
PROCESSES(nvmlDeviceGetGraphicsRunningProcesses_v3, GRAPHICS, V3_SIZE)
PROCESSES(nvmlDeviceGetMPSComputeRunningProcesses_v3, MPS, V3_SIZE)

int nvmlDeviceGetUtilizationRates(void *handle, unsigned rates[2]) /* GPU, memory */
{
    BEGIN(handle);
    rates[0] = device->busy;
    rates[1] = 0;
    return SUCCESS;
}

/* vLLM asks about NVLink. */
int nvmlDeviceGetP2PStatus(void *handle, void *peer, int capability, int *status)
{
    (void)peer, (void)capability;
    BEGIN(handle);
    *status = device->link_count ? 0 : 5; /* NVML_P2P_STATUS_OK, or _NOT_SUPPORTED */
    return SUCCESS;
}

int nvmlSystemGetConfComputeState(unsigned is_on[3])
{
    BEGIN_WITHOUT_DEVICE();
    memset(is_on, 0, 3 * sizeof *is_on);
    return SUCCESS;
}

int nvmlDeviceGetComputeMode(void *handle, int *mode)
{
    BEGIN(handle);
    *mode = device->compute_mode;
    return SUCCESS;
}

typedef struct {
    unsigned id, scope;
    long long timestamp, latency;
    unsigned type, status;
    unsigned long long value;
} Field;

int nvmlDeviceGetFieldValues(void *handle, int count, Field *fields)
{
    BEGIN(handle);
    for (int i = 0; i < count; i++) {
        fields[i].status = fields[i].id == 230 ? SUCCESS : NOT_SUPPORTED;
        fields[i].type = 1; /* unsigned int */
        fields[i].value = (unsigned)device->recovery;
    }
    return SUCCESS;
}

typedef struct {
    unsigned char cluster[16];
    unsigned status, clique;
    unsigned char state;
} Fabric;

int nvmlDeviceGetGpuFabricInfo(void *handle, Fabric *fabric)
{
    BEGIN(handle);
    fabric->state = (unsigned char)device->fabric_state;
    fabric->status = (unsigned)device->fabric_status;
    return SUCCESS;
}

int nvmlDeviceGetGpuFabricInfoV(void *handle, unsigned *version)
{
    return *version == 0x02000024 ? nvmlDeviceGetGpuFabricInfo(handle, (Fabric *)(version + 1)) : 25;
}

/* One event set. As with the real library, it receives only the events that occur after registration. */
static struct {
    int is_registered;
    unsigned delivered;
} watched[DEVICES_MAX];

typedef struct {
    void *device;
    unsigned long long type, data;
    unsigned gpu_instance, compute_instance;
} Event;

int nvmlEventSetCreate(void **set)
{
    BEGIN_WITHOUT_DEVICE();
    memset(watched, 0, sizeof watched);
    *set = watched;
    return SUCCESS;
}

int nvmlDeviceRegisterEvents(void *handle, unsigned long long types, void *set)
{
    BEGIN(handle);
    if (set != watched)
        return INVALID_ARGUMENT;
    watched[device - state.devices].is_registered = (types & 8) != 0;
    watched[device - state.devices].delivered = device->xid_count;
    return SUCCESS;
}

int nvmlEventSetWait_v2(void *set, Event *event, unsigned milliseconds)
{
    (void)set, (void)milliseconds;
    BEGIN_WITHOUT_DEVICE();
    for (uintptr_t i = 0; i < state.device_count; i++)
        if (watched[i].is_registered && watched[i].delivered < state.devices[i].xid_count) {
            *event = (Event){(void *)(i + 1), 8, state.devices[i].xids[watched[i].delivered++], ~0U, ~0U};
            return SUCCESS;
        }
    return TIMEOUT;
}

int nvmlDeviceGetRemappedRows(void *handle, int *correctable, int *uncorrectable, int *is_pending, int *has_failed)
{
    BEGIN(handle);
    if (device->remap[0] < 0)
        return NOT_SUPPORTED;
    *correctable = device->remap[0];
    *uncorrectable = device->remap[1];
    *is_pending = device->remap[2];
    *has_failed = device->remap[3];
    return SUCCESS;
}

int nvmlDeviceGetNvLinkRemoteDeviceType(void *handle, unsigned number, unsigned *type)
{
    BEGIN(handle);
    Link *link;
    int error = give_link(device, number, &link);
    if (!error)
        *type = (unsigned)link->type;
    return error;
}

int nvmlDeviceGetMigMode(void *handle, unsigned *current, unsigned *pending)
{
    BEGIN(handle);
    if (device->mig < 0 || device->parent >= 0)
        return NOT_SUPPORTED;
    *current = *pending = (unsigned)device->mig;
    return SUCCESS;
}

int nvmlDeviceGetMinorNumber(void *handle, unsigned *minor)
{
    BEGIN(handle);
    *minor = (unsigned)gpu_of(handle);
    return device->parent < 0 ? SUCCESS : INVALID_ARGUMENT;
}

/* By default, the n-th instance of a GPU, counted from 1, is GPU instance n with the compute instance 0. */
int nvmlDeviceGetGpuInstanceId(void *handle, unsigned *id)
{
    BEGIN(handle);
    *id = device->gpu_instance ?: (unsigned)(device - state.devices - device->parent);
    return device->parent < 0 ? NOT_SUPPORTED : SUCCESS;
}

int nvmlDeviceGetComputeInstanceId(void *handle, unsigned *id)
{
    BEGIN(handle);
    *id = device->compute_instance;
    return device->parent < 0 ? NOT_SUPPORTED : SUCCESS;
}

int nvmlDeviceGetMaxMigDeviceCount(void *handle, unsigned *count)
{
    BEGIN(handle);
    *count = device->mig < 0 ? 0 : count_of((int)(uintptr_t)handle - 1);
    if (device->mig >= 0 && *count < 7)
        *count = 7;
    return SUCCESS;
}

int nvmlDeviceGetMigDeviceHandleByIndex(void *handle, unsigned index, void **instance)
{
    BEGIN(handle);
    int place = device->mig == 1 ? place_of((int)(uintptr_t)handle - 1, index) : -1;
    if (place < 0)
        return NOT_FOUND;
    *instance = (void *)(uintptr_t)(place + 1);
    return state.devices[place].handle_error;
}

typedef struct {
    unsigned multiprocessors, copy_engines, decoders, encoders, jpeg, ofa, gpu_slices, compute_slices;
    unsigned long long memory_mib;
} Attributes;

int nvmlDeviceGetAttributes_v2(void *handle, Attributes *attributes)
{
    BEGIN(handle);
    if (device->parent < 0)
        return NOT_SUPPORTED;
    memset(attributes, 0, sizeof *attributes);
    attributes->gpu_slices = attributes->compute_slices = device->slices;
    attributes->memory_mib = device->memory >> 20;
    return SUCCESS;
}

#endif
