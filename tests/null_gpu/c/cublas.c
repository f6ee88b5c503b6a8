/* The calls of cuBLAS that return something. Its kernels do nothing, and libraries.py lists those. */

#include <cublas_v2.h>

#include "cuda/null_gpu.h"

cublasStatus_t cublasCreate(cublasHandle_t *handle)
{
    *handle = new_handle();
    return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasGetMathMode(cublasHandle_t handle, cublasMath_t *mode)
{
    *mode = CUBLAS_DEFAULT_MATH;
    return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasGetPointerMode(cublasHandle_t handle, cublasPointerMode_t *mode)
{
    *mode = CUBLAS_POINTER_MODE_HOST;
    return CUBLAS_STATUS_SUCCESS;
}

const char *cublasGetStatusString(cublasStatus_t status) { return "a call that the null GPU does not model"; }
