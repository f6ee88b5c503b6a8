/* The runtime's memory. Unlike the driver's interface, it accepts a size of 0 and a null pointer. */

cudaError_t cudaMalloc(void **address, size_t size)
{
    *address = NULL;
    return IN_CONTEXT(size ? cuMemAlloc((CUdeviceptr *)address, size) : CUDA_SUCCESS);
}

cudaError_t cudaFree(void *address) { return IN_CONTEXT(address ? cuMemFree((CUdeviceptr)address) : CUDA_SUCCESS); }

cudaError_t cudaMallocAsync(void **address, size_t size, cudaStream_t stream) { return cudaMalloc(address, size); }

cudaError_t cudaFreeAsync(void *address, cudaStream_t stream) { return cudaFree(address); }

cudaError_t cudaMallocHost(void **address, size_t size)
{
    *address = NULL;
    return IN_CONTEXT(size ? cuMemAllocHost(address, size) : CUDA_SUCCESS);
}

cudaError_t cudaHostAlloc(void **address, size_t size, unsigned flags) { return cudaMallocHost(address, size); }

cudaError_t cudaFreeHost(void *address) { return IN_CONTEXT(address ? cuMemFreeHost(address) : CUDA_SUCCESS); }

cudaError_t cudaHostRegister(void *address, size_t size, unsigned flags)
{
    return IN_CONTEXT(cuMemHostRegister(address, size, flags));
}

cudaError_t cudaHostUnregister(void *address) { return IN_CONTEXT(cuMemHostUnregister(address)); }

cudaError_t cudaHostGetDevicePointer(void **on_device, void *address, unsigned flags)
{
    return IN_CONTEXT(cuPointerGetAttribute(on_device, CU_POINTER_ATTRIBUTE_DEVICE_POINTER, (CUdeviceptr)address));
}

cudaError_t cudaMemGetInfo(size_t *available, size_t *total) { return IN_CONTEXT(cuMemGetInfo(available, total)); }

cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes *to, const void *pointer)
{
    unsigned type;
    memset(to, 0, sizeof *to);
    TRY(initialise());
    if (cuPointerGetAttribute(&type, CU_POINTER_ATTRIBUTE_MEMORY_TYPE, (CUdeviceptr)pointer))
        return cudaSuccess; /* ordinary memory of the host */
    to->type = type == CU_MEMORYTYPE_HOST ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
    to->devicePointer = (void *)pointer;
    to->hostPointer = type == CU_MEMORYTYPE_HOST ? (void *)pointer : NULL;
    return noted(cuPointerGetAttribute(&to->device, CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL, (CUdeviceptr)pointer));
}

cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t size, enum cudaMemcpyKind kind, cudaStream_t stream)
{
    if (has_effect(size, stream))
        memmove(to, from, size);
    return cudaSuccess;
}

cudaError_t cudaMemcpy(void *to, const void *from, size_t size, enum cudaMemcpyKind kind)
{
    return cudaMemcpyAsync(to, from, size, kind, NULL);
}

cudaError_t cudaMemcpyPeerAsync(void *to, int to_device, const void *from, int from_device, size_t size, cudaStream_t stream)
{
    return cudaMemcpyAsync(to, from, size, cudaMemcpyDeviceToDevice, stream);
}

cudaError_t cudaMemcpy2DAsync(void *to, size_t to_pitch, const void *from, size_t from_pitch, size_t width, size_t height,
                              enum cudaMemcpyKind kind, cudaStream_t stream)
{
    for (size_t row = 0; row < height && has_effect(width * height, stream); row++)
        memmove((char *)to + row * to_pitch, (const char *)from + row * from_pitch, width);
    return cudaSuccess;
}

cudaError_t cudaMemsetAsync(void *to, int byte, size_t size, cudaStream_t stream)
{
    if (has_effect(size, stream))
        memset(to, byte, size);
    return cudaSuccess;
}

cudaError_t cudaMemset(void *to, int byte, size_t size) { return cudaMemsetAsync(to, byte, size, NULL); }
