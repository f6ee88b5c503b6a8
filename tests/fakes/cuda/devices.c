/* The GPUs that a process sees, and their contexts. */

#define VISIBLE_MAX 64
/* An assumption. The real size depends on the card, the driver and the loaded kernels. */
#define CONTEXT_BYTES (450 * MIB)

/* There is one for each visible GPU, and its index is the GPU's ordinal. */
struct CUctx_st {
    int place;
    Entry *held; /* NULL until the context is created */
};

static struct CUctx_st contexts[VISIBLE_MAX];
static int visible_count;
static pid_t initialised_by;
static __thread CUcontext current;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

static Device *card_of(CUcontext context) { return &state.devices[context->place]; }

static int number_of(int place)
{
    int physical = state.devices[place].parent < 0 ? place : state.devices[place].parent;
    return gpu_of((void *)(uintptr_t)(physical + 1));
}

/* Returns 0 or an errno. No driver is behind the device files, so an allowed open fails with ENXIO. */
static int opening_error(const char *name)
{
    char path[64];
    snprintf(path, sizeof path, "root/dev/%s", name);
    int fd = open_at_home(path, O_RDWR);
    if (fd >= 0)
        close(fd);
    return fd >= 0 || errno == ENXIO ? 0 : errno;
}

static int may_use(int place)
{
    char name[32];
    snprintf(name, sizeof name, "nvidia%d", number_of(place));
    int error = opening_error(name);
    /* Only root can create device files, so most tests have none at all. */
    int has_device_files = opening_error("nvidiactl") != ENOENT;
    return !error || (error == ENOENT && !has_device_files);
}

/* An index counts the GPUs that the process may use. A UUID may be abbreviated. */
static int find(const char *name)
{
    char *end;
    long index = strtol(name, &end, 10);
    for (int place = 0; place < (int)state.device_count; place++) {
        const Device *device = &state.devices[place];
        if (!may_use(place))
            continue;
        if (*end ? !strncmp(device->uuid, name, strlen(name)) : device->parent < 0 && index-- == 0)
            return place;
    }
    return -1;
}

/* The list ends at the first name that is unknown. */
static void enumerate(void)
{
    reload();
    char *rest = strdup(getenv("CUDA_VISIBLE_DEVICES") ?: "0,1,2,3,4,5,6,7");
    for (char *name; visible_count < VISIBLE_MAX && (name = strsep(&rest, ",")) && *name && find(name) >= 0;)
        contexts[visible_count++].place = find(name);
    initialised_by = getpid();
}

static int ruled_gpu(void) { return visible_count ? number_of(contexts[0].place) : -1; }

/* As with the real driver, a process cannot use CUDA if it was forked from one that had. */
static CUresult begin_call(const char *function, int needs_context)
{
    if (initialised_by != getpid())
        return CUDA_ERROR_NOT_INITIALIZED;
    int error = obey_rules(function, ruled_gpu());
    return error ? error : needs_context && !current ? CUDA_ERROR_INVALID_CONTEXT : CUDA_SUCCESS;
}

#define TRY(call)                                                                                                      \
    do {                                                                                                               \
        CUresult error = (call);                                                                                       \
        if (error)                                                                                                     \
            return error;                                                                                              \
    } while (0)
#define CALL() TRY(begin_call(__func__, 0))
#define CALL_IN_CONTEXT() TRY(begin_call(__func__, 1))
#define CALL_ON(device)                                                                                                \
    CALL();                                                                                                            \
    TRY(device >= 0 && device < visible_count ? CUDA_SUCCESS : CUDA_ERROR_INVALID_DEVICE)

/* The value of the rule `wrong` for a function, or 0. */
static int wrong(const char *function)
{
    const Rule *rule = rule_of(function, ruled_gpu());
    return rule && !strcmp(rule->action, "wrong") ? rule->value : 0;
}

static long long total_bytes(CUcontext context) { return card_of(context)->memory - card_of(context)->reserved; }

static long long free_bytes(CUcontext context)
{
    return total_bytes(context) - card_of(context)->used - ledger_total(context->place);
}

/* It counts first and checks then, so that two processes cannot both take the last bytes. */
static CUresult charge(CUcontext context, long long bytes)
{
    __sync_add_and_fetch(&context->held->bytes, bytes);
    if (bytes <= 0 || free_bytes(context) >= 0)
        return CUDA_SUCCESS;
    __sync_sub_and_fetch(&context->held->bytes, bytes);
    null_gpu_report("full: %lld MiB wanted, %lld MiB free", bytes / MIB, free_bytes(context) / MIB);
    return CUDA_ERROR_OUT_OF_MEMORY;
}

static CUresult create(CUcontext context)
{
    pthread_mutex_lock(&lock);
    if (!context->held && free_bytes(context) >= CONTEXT_BYTES && (context->held = ledger_claim(context->place)))
        context->held->bytes = CONTEXT_BYTES;
    pthread_mutex_unlock(&lock);
    return context->held ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

static int is_context(CUcontext context) { return context >= contexts && context < contexts + visible_count; }

CUresult cuInit(unsigned flags)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, enumerate);
    CALL();
    return flags ? CUDA_ERROR_INVALID_VALUE : visible_count ? CUDA_SUCCESS : CUDA_ERROR_NO_DEVICE;
}

CUresult cuDriverGetVersion(int *version)
{
    reload();
    *version = state.cuda;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetCount(int *count)
{
    CALL();
    *count = visible_count + wrong(__func__);
    return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice *device, int ordinal)
{
    CALL_ON(ordinal);
    *device = ordinal;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetName(char *name, int size, CUdevice device)
{
    CALL_ON(device);
    snprintf(name, size, "%s", card_of(&contexts[device])->name);
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetUuid_v2(CUuuid *uuid, CUdevice device)
{
    CALL_ON(device);
    const char *text = card_of(&contexts[device])->uuid + strlen("GPU-");
    for (int i = 0; i < 16; i++, text += 2) {
        text += *text == '-';
        sscanf(text, "%2hhx", (unsigned char *)&uuid->bytes[i]);
    }
    uuid->bytes[0] ^= wrong(__func__);
    return CUDA_SUCCESS;
}

CUresult cuDeviceTotalMem_v2(size_t *bytes, CUdevice device)
{
    CALL_ON(device);
    *bytes = total_bytes(&contexts[device]);
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device)
{
    CALL_ON(device);
    *context = &contexts[device];
    return create(*context);
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *is_active)
{
    CALL_ON(device);
    *flags = 0;
    *is_active = contexts[device].held != NULL;
    return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context)
{
    CALL();
    if (context && !is_context(context))
        return CUDA_ERROR_INVALID_CONTEXT;
    current = context;
    return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext *context)
{
    CALL();
    *context = current;
    return CUDA_SUCCESS;
}

CUresult cuCtxGetDevice(CUdevice *device)
{
    CALL_IN_CONTEXT();
    *device = current - contexts;
    return CUDA_SUCCESS;
}

CUresult cuCtxSynchronize(void)
{
    CALL_IN_CONTEXT();
    return CUDA_SUCCESS;
}

/* NVIDIA's driver has no peer access for GeForce cards. */
CUresult cuDeviceCanAccessPeer(int *can, CUdevice device, CUdevice peer)
{
    CALL_ON(device);
    *can = device != peer && !strstr(card_of(&contexts[device])->name, "GeForce");
    return CUDA_SUCCESS;
}

CUresult cuCtxEnablePeerAccess(CUcontext peer, unsigned flags)
{
    CALL_IN_CONTEXT();
    return flags || !is_context(peer) ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuCtxDisablePeerAccess(CUcontext peer)
{
    CALL_IN_CONTEXT();
    return is_context(peer) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}
