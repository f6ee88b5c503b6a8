/* A fake libcuda.so.1 and libamdhip64.so, with the functions that gpulayer/probes/gpu.py calls.
 *
 * It shares the state file and the rules of fake_nvml.c, and finds that file beside its own directory, because a job
 * does not inherit the daemon's environment. Like the driver, it sees only the GPUs whose device files the process may
 * open, numbers those from 0, and then applies CUDA_VISIBLE_DEVICES. Device memory is host memory.
 */

#define _GNU_SOURCE
#include "fake_nvml.c"

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>

/* The names and numbers of cuda.h. */
#define ERRORS(X)                                                                                                      \
    X(CUDA_ERROR_INVALID_VALUE, 1)                                                                                     \
    X(CUDA_ERROR_OUT_OF_MEMORY, 2)                                                                                     \
    X(CUDA_ERROR_NOT_INITIALIZED, 3)                                                                                   \
    X(CUDA_ERROR_STUB_LIBRARY, 34)                                                                                     \
    X(CUDA_ERROR_DEVICE_UNAVAILABLE, 46)                                                                               \
    X(CUDA_ERROR_NO_DEVICE, 100)                                                                                       \
    X(CUDA_ERROR_INVALID_DEVICE, 101)                                                                                  \
    X(CUDA_ERROR_INVALID_CONTEXT, 201)                                                                                 \
    X(CUDA_ERROR_ECC_UNCORRECTABLE, 214)                                                                               \
    X(CUDA_ERROR_INVALID_PTX, 218)                                                                                     \
    X(CUDA_ERROR_NOT_FOUND, 500)                                                                                       \
    X(CUDA_ERROR_LAUNCH_FAILED, 719)                                                                                   \
    X(CUDA_ERROR_SYSTEM_NOT_READY, 802)                                                                                \
    X(CUDA_ERROR_SYSTEM_DRIVER_MISMATCH, 803)                                                                          \
    X(CUDA_ERROR_UNKNOWN, 999)
#define AS_VALUE(name, number) name = number,
#define AS_CASE(name, number) case number: *to = #name; return SUCCESS;
enum { ERRORS(AS_VALUE) };

static char home[4096];
static int visible[DEVICES_MAX], visible_count = -1, has_context;

static int may_open(int gpu)
{
    char path[sizeof home + 32];
    snprintf(path, sizeof path, "%s/%s/dev/nvidia%d", home, "root", gpu);
    int fd = open(path, O_RDWR);
    if (fd >= 0)
        close(fd);
    return fd >= 0 || (errno != EPERM && errno != EACCES); /* no driver is behind the stand-ins */
}

static int physical(int place) { return state.devices[place].parent < 0 ? place : state.devices[place].parent; }

static int number_of(int place) { return gpu_of((void *)(uintptr_t)(physical(place) + 1)); }

static int find(const char *name)
{
    char *end;
    long index = strtol(name, &end, 10);
    for (int place = 0; place < (int)state.device_count; place++) {
        if (!may_open(number_of(place)))
            continue;
        if (*end ? !strcmp(state.devices[place].uuid, name) : state.devices[place].parent < 0 && index-- == 0)
            return place;
    }
    return -1;
}

static void enumerate(void)
{
    Dl_info self;
    dladdr((void *)enumerate, &self);
    snprintf(home, sizeof home, "%s/..", dirname(strdup(self.dli_fname)));
    char path[sizeof home + 32];
    snprintf(path, sizeof path, "%s/state", home);
    setenv("FAKE_NVML_STATE", path, 1);
    reload();
    char *names = strdup(getenv("CUDA_VISIBLE_DEVICES") ?: "0,1,2,3,4,5,6,7");
    visible_count = 0;
    for (char *name = strtok(names, ","); name && find(name) >= 0; name = strtok(NULL, ","))
        visible[visible_count++] = find(name);
}

#define GPU (visible_count > 0 ? number_of(visible[0]) : -1)
#define CALL(needs_context)                                                                                            \
    int error = visible_count < 0 ? CUDA_ERROR_NOT_INITIALIZED : obey_rules(__func__, GPU);                            \
    if (error || (needs_context && !has_context))                                                                      \
    return error ?: CUDA_ERROR_INVALID_CONTEXT

/* The value of the rule `wrong` for a function, or 0. */
static int wrong(const char *function)
{
    const Rule *rule = rule_of(function, GPU);
    return rule && !strcmp(rule->action, "wrong") ? rule->value : 0;
}

int cuGetErrorName(int code, const char **to)
{
    switch (code) { ERRORS(AS_CASE) }
    *to = NULL;
    return CUDA_ERROR_INVALID_VALUE;
}

int cuInit(unsigned flags)
{
    enumerate();
    CALL(0);
    return flags ? CUDA_ERROR_INVALID_VALUE : visible_count ? SUCCESS : CUDA_ERROR_NO_DEVICE;
}

int cuDriverGetVersion(int *version) { *version = state.cuda; return SUCCESS; }

int cuDeviceGetCount(int *count) { CALL(0); *count = visible_count + wrong(__func__); return SUCCESS; }

int cuDeviceGet(int *device, int ordinal)
{
    CALL(0);
    *device = ordinal;
    return ordinal < visible_count ? SUCCESS : CUDA_ERROR_INVALID_DEVICE;
}

int cuDeviceGetUuid_v2(unsigned char uuid[16], int device)
{
    CALL(0);
    const char *text = state.devices[visible[device]].uuid + strlen("GPU-");
    for (int i = 0; i < 16; i++, text += 2) {
        text += *text == '-';
        sscanf(text, "%2hhx", &uuid[i]);
    }
    uuid[0] ^= wrong(__func__);
    return SUCCESS;
}

int cuDevicePrimaryCtxRetain(void **context, int device) { CALL(0); *context = &visible[device]; return SUCCESS; }

static int is_context(int *context) { return context >= visible && context < visible + visible_count; }

int cuCtxSetCurrent(void *context) { CALL(0); has_context = is_context(context); return SUCCESS; }

int cuDeviceCanAccessPeer(int *can, int device, int peer) { CALL(0); *can = device != peer; return SUCCESS; }

int cuCtxEnablePeerAccess(void *peer, unsigned flags) { CALL(1); return flags || !is_context(peer); }

int cuCtxDisablePeerAccess(void *peer) { CALL(1); return !is_context(peer); }

/* With `wrong`, it reports success and copies nothing, as behind an IOMMU. */
int cuMemcpyPeer(void *to, void *to_context, const void *from, void *from_context, size_t size)
{
    CALL(1);
    if (!wrong(__func__))
        memcpy(to, from, size);
    return is_context(to_context) && is_context(from_context) ? SUCCESS : CUDA_ERROR_INVALID_CONTEXT;
}

int cuMemAllocHost_v2(void **memory, size_t size) { CALL(1); *memory = malloc(size); return SUCCESS; }

int cuMemAlloc_v2(void **memory, size_t size) { CALL(1); *memory = malloc(size); return SUCCESS; }

int cuMemcpyHtoD_v2(void *to, const void *from, size_t size) { CALL(1); memcpy(to, from, size); return SUCCESS; }

int cuMemcpyDtoH_v2(char *to, const void *from, size_t size)
{
    CALL(1);
    memcpy(to, from, size);
    to[size - 1] ^= wrong(__func__);
    return SUCCESS;
}

int cuModuleLoadData(const char **module, const char *ptx)
{
    CALL(1);
    *module = strdup(ptx);
    return strstr(ptx, ".version ") && strstr(ptx, ".target ") ? SUCCESS : CUDA_ERROR_INVALID_PTX;
}

int cuModuleGetFunction(const char **function, const char *module, const char *name)
{
    CALL(1);
    char entry[TEXT_MAX];
    snprintf(entry, sizeof entry, ".entry %s(", name);
    return (*function = strstr(module, entry)) ? SUCCESS : CUDA_ERROR_NOT_FOUND;
}

/* Does what the probe's kernel does. The real assembler checks its PTX in test_gpu_probe.py. */
int cuLaunchKernel(void *function, unsigned blocks, unsigned gy, unsigned gz, unsigned threads, unsigned by, unsigned bz,
                   unsigned shared, void *stream, unsigned ***parameters, void **extra)
{
    CALL(1);
    if (!function || gy * gz * by * bz != 1 || shared || stream || extra)
        return CUDA_ERROR_INVALID_VALUE;
    for (unsigned i = 0; i < blocks * threads; i++)
        (*parameters[0])[i] += 1 + wrong(__func__);
    return SUCCESS;
}

int cuCtxSynchronize(void) { CALL(1); return SUCCESS; }

/* --- HIP: one GPU for each entry of ROCR_VISIBLE_DEVICES ----------------------------------------------------------- */

static const char *rocr(void) { return getenv("ROCR_VISIBLE_DEVICES") ?: ""; }

const char *hipGetErrorName(int code) { return code == 100 ? "hipErrorNoDevice" : "hipErrorUnknown"; }
int hipInit(unsigned flags) { return flags || !*rocr() ? 100 : SUCCESS; }
int hipDriverGetVersion(int *version) { *version = 60241134; return SUCCESS; }
int hipGetDeviceCount(int *count) { *count = 1 + (strchr(rocr(), ',') != NULL); return SUCCESS; }
int hipDeviceGet(int *device, int ordinal) { *device = ordinal; return SUCCESS; }
int hipDeviceGetUuid(char uuid[16], int device) { memcpy(uuid, strlen(rocr()) > 16 ? rocr() + 4 : "XX\0             ", 16); return device; }
int hipSetDevice(int device) { return device; }
int hipHostMalloc(void **memory, size_t size, unsigned flags) { *memory = malloc(size); return flags; }
int hipMalloc(void **memory, size_t size) { *memory = malloc(size); return SUCCESS; }
int hipMemcpyHtoD(void *to, const void *from, size_t size) { memcpy(to, from, size); return SUCCESS; }
int hipMemcpyDtoH(void *to, const void *from, size_t size) { memcpy(to, from, size); return SUCCESS; }
int hipDeviceSynchronize(void) { return SUCCESS; }

int hipMemsetD32(int *words, int value, size_t count)
{
    while (count--)
        words[count] = value;
    return SUCCESS;
}

/* llama.cpp's CUDA backend does not load without these. */
#define UNSUPPORTED(name) int name(void) { return CUDA_ERROR_UNKNOWN; }
UNSUPPORTED(cuDeviceGetAttribute)
UNSUPPORTED(cuGetErrorString)
UNSUPPORTED(cuMemAddressFree)
UNSUPPORTED(cuMemAddressReserve)
UNSUPPORTED(cuMemCreate)
UNSUPPORTED(cuMemGetAllocationGranularity)
UNSUPPORTED(cuMemMap)
UNSUPPORTED(cuMemRelease)
UNSUPPORTED(cuMemSetAccess)
UNSUPPORTED(cuMemUnmap)
