/* AMD's runtime, as far as gpulayer/probes/gpu.py calls it: one GPU for each entry of ROCR_VISIBLE_DEVICES. */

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
