/* CUDA's runtime, written on top of the driver's interface, so that every check stays in the fake driver.
 *
 * NVIDIA's own libcudart cannot be used, because it reaches the driver through private tables.
 */

#include <cuda.h>
#include <cuda_runtime_api.h>
#include <pthread.h>
#include <search.h>
#include <stdio.h>

#include "cuda/null_gpu.h"

static __thread cudaError_t last_error;

/* The driver's errors have the runtime's numbers. */
static cudaError_t noted(int error)
{
    if (error)
        last_error = error;
    return error;
}

#define TRY(call)                                                                                                      \
    do {                                                                                                               \
        cudaError_t error = noted(call);                                                                               \
        if (error)                                                                                                     \
            return error;                                                                                              \
    } while (0)

/* A driver runs the runtimes of its own major version, and earlier ones. */
static int initialise(void)
{
    int version;
    cuDriverGetVersion(&version);
    return version / 1000 < CUDART_VERSION / 1000 ? cudaErrorInsufficientDriver : (int)cuInit(0);
}

static int activate(int device)
{
    CUcontext context;
    return initialise() ?: (int)(cuDevicePrimaryCtxRetain(&context, device) ?: cuCtxSetCurrent(context));
}

/* A thread that has chosen no device gets the first. */
static int ensure_context(void)
{
    CUcontext context = NULL;
    cuCtxGetCurrent(&context);
    return context ? 0 : activate(0);
}

#define IN_CONTEXT(call) noted(ensure_context() ?: (int)(call))

const char *cudaGetErrorString(cudaError_t error)
{
    const char *text;
    if (error == cudaErrorInsufficientDriver)
        return "CUDA driver version is insufficient for CUDA runtime version";
    return cuGetErrorString((CUresult)error, &text) ? "unrecognized error code" : text;
}

const char *cudaGetErrorName(cudaError_t error)
{
    const char *name;
    return cuGetErrorName((CUresult)error, &name) ? "unrecognized error code" : name;
}

cudaError_t cudaPeekAtLastError(void) { return last_error; }

cudaError_t cudaGetLastError(void)
{
    cudaError_t error = last_error;
    last_error = cudaSuccess;
    return error;
}

#include "runtime_devices.c"
#include "runtime_kernels.c"
#include "runtime_memory.c"
#include "runtime_streams.c"
