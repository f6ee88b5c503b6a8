/* CUDA's errors, and the null GPU's own reports. */

#include "error_list.h"

#define AS_ASSERTION(name, number, text) _Static_assert(name == number, #name);
ERRORS(AS_ASSERTION)

CUresult cuGetErrorName(CUresult code, const char **to)
{
#define AS_NAME(name, number, text) case number: *to = #name; return CUDA_SUCCESS;
    switch ((int)code) { ERRORS(AS_NAME) }
    *to = NULL;
    return CUDA_ERROR_INVALID_VALUE;
}

CUresult cuGetErrorString(CUresult code, const char **to)
{
#define AS_TEXT(name, number, text) case number: *to = text; return CUDA_SUCCESS;
    switch ((int)code) { ERRORS(AS_TEXT) }
    *to = NULL;
    return CUDA_ERROR_INVALID_VALUE;
}

void null_gpu_report(const char *format, ...)
{
    int fd = open_at_home("reports", O_WRONLY | O_APPEND);
    if (fd < 0)
        return;
    char line[400];
    va_list values;
    va_start(values, format);
    vsnprintf(line, sizeof line, format, values);
    va_end(values);
    dprintf(fd, "%s\n", line);
    close(fd);
}

int null_gpu_unmodelled(const char *call)
{
    null_gpu_report("unmodelled %s", call);
    return CUDA_ERROR_NOT_SUPPORTED;
}
