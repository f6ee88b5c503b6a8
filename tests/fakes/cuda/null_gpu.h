/* What the driver shares with the libraries on top of it, beyond CUDA's own interface. */

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define MIB (1LL << 20)

/* Appends a line to the file `reports`, if there is one. Its first word is its kind. */
void null_gpu_report(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* Reports a call that the null GPU does not model, and returns CUDA_ERROR_NOT_SUPPORTED. */
int null_gpu_unmodelled(const char *call);

/* All work is done at once, so a stream or an event only remembers the capture of a graph that it belongs to. */
typedef struct {
    unsigned long long id;
    int is_open;
} Capture;

typedef struct {
    Capture *capture;
} Timeline;

/* The default streams are the numbers 0 to 2. */
static inline int is_default_stream(const void *stream) { return (uintptr_t)stream <= 2; }

static inline Capture *open_capture_of(const void *stream_or_event)
{
    Capture *capture = is_default_stream(stream_or_event) ? NULL : ((const Timeline *)stream_or_event)->capture;
    return capture && capture->is_open ? capture : NULL;
}

/* Weights and caches must not fill the host's memory. Only the small tensors steer an engine's code. */
#define QUEUED_COPY_BYTES_MAX (MIB / 4)

static inline int has_effect(size_t size, const void *stream)
{
    return size <= QUEUED_COPY_BYTES_MAX && !open_capture_of(stream);
}

/* For a handle whose contents nobody reads, or reads as zeros. */
static inline void *new_handle(void) { return calloc(1, 256); }
