/* The few types of cuda.h that the driver's core needs, so that the gate builds it without CUDA's headers. */

#include "error_list.h"

#define AS_VALUE(name, number, text) name = number,
typedef enum { ERRORS(AS_VALUE) } CUresult;

typedef int CUdevice;
typedef unsigned long long CUdeviceptr;
typedef struct CUctx_st *CUcontext;
typedef struct CUfunc_st *CUfunction;
typedef struct CUmod_st *CUmodule;
typedef struct CUstream_st *CUstream;
typedef struct {
    char bytes[16];
} CUuuid;
