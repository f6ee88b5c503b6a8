/* The runtime's versions and devices. */

cudaError_t cudaDriverGetVersion(int *version) { return noted(cuDriverGetVersion(version)); }

cudaError_t cudaRuntimeGetVersion(int *version)
{
    *version = CUDART_VERSION;
    return cudaSuccess;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **to, unsigned version, unsigned long long flags,
                                             enum cudaDriverEntryPointQueryResult *status)
{
    return noted(cuGetProcAddress(name, to, version, flags, (CUdriverProcAddressQueryResult *)status));
}

cudaError_t cudaGetDeviceCount(int *count)
{
    *count = 0;
    return noted(initialise() ?: (int)cuDeviceGetCount(count));
}

cudaError_t cudaSetDevice(int device) { return noted(activate(device)); }

cudaError_t cudaGetDevice(int *device)
{
    TRY(initialise());
    if (cuCtxGetDevice(device))
        *device = 0;
    return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize(void) { return IN_CONTEXT(cuCtxSynchronize()); }

cudaError_t cudaDeviceGetAttribute(int *to, enum cudaDeviceAttr attribute, int device)
{
    return noted(initialise() ?: (int)cuDeviceGetAttribute(to, (CUdevice_attribute)attribute, device));
}

cudaError_t cudaDeviceCanAccessPeer(int *can, int device, int peer)
{
    return noted(initialise() ?: (int)cuDeviceCanAccessPeer(can, device, peer));
}

cudaError_t cudaDeviceGetPCIBusId(char *to, int size, int device)
{
    int bus;
    TRY(cudaDeviceGetAttribute(&bus, cudaDevAttrPciBusId, device));
    snprintf(to, size, "0000:%02X:00.0", bus);
    return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest)
{
    *least = 0;
    *greatest = -5;
    return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *to, int device)
{
    memset(to, 0, sizeof *to);
    TRY(initialise());
    TRY(cuDeviceGetName(to->name, sizeof to->name, device));
    TRY(cuDeviceGetUuid_v2(&to->uuid, device));
    TRY(cuDeviceTotalMem(&to->totalGlobalMem, device));
    int value;
#define TAKE(field, name)                                                                                              \
    TRY(cuDeviceGetAttribute(&value, CU_DEVICE_ATTRIBUTE_##name, device));                                             \
    to->field = value
    TAKE(major, COMPUTE_CAPABILITY_MAJOR);
    TAKE(minor, COMPUTE_CAPABILITY_MINOR);
    TAKE(multiProcessorCount, MULTIPROCESSOR_COUNT);
    TAKE(pciBusID, PCI_BUS_ID);
    TAKE(warpSize, WARP_SIZE);
    TAKE(maxThreadsPerBlock, MAX_THREADS_PER_BLOCK);
    TAKE(maxThreadsDim[0], MAX_BLOCK_DIM_X);
    TAKE(maxThreadsDim[1], MAX_BLOCK_DIM_Y);
    TAKE(maxThreadsDim[2], MAX_BLOCK_DIM_Z);
    TAKE(maxGridSize[0], MAX_GRID_DIM_X);
    TAKE(maxGridSize[1], MAX_GRID_DIM_Y);
    TAKE(maxGridSize[2], MAX_GRID_DIM_Z);
    TAKE(maxThreadsPerMultiProcessor, MAX_THREADS_PER_MULTIPROCESSOR);
    TAKE(maxBlocksPerMultiProcessor, MAX_BLOCKS_PER_MULTIPROCESSOR);
    TAKE(regsPerBlock, MAX_REGISTERS_PER_BLOCK);
    TAKE(regsPerMultiprocessor, MAX_REGISTERS_PER_MULTIPROCESSOR);
    TAKE(sharedMemPerBlock, MAX_SHARED_MEMORY_PER_BLOCK);
    TAKE(sharedMemPerBlockOptin, MAX_SHARED_MEMORY_PER_BLOCK_OPTIN);
    TAKE(sharedMemPerMultiprocessor, MAX_SHARED_MEMORY_PER_MULTIPROCESSOR);
    TAKE(reservedSharedMemPerBlock, RESERVED_SHARED_MEMORY_PER_BLOCK);
    TAKE(totalConstMem, TOTAL_CONSTANT_MEMORY);
    TAKE(textureAlignment, TEXTURE_ALIGNMENT);
    TAKE(l2CacheSize, L2_CACHE_SIZE);
    TAKE(memoryBusWidth, GLOBAL_MEMORY_BUS_WIDTH);
    TAKE(canMapHostMemory, CAN_MAP_HOST_MEMORY);
    TAKE(clusterLaunch, CLUSTER_LAUNCH);
    TAKE(concurrentKernels, CONCURRENT_KERNELS);
    TAKE(cooperativeLaunch, COOPERATIVE_LAUNCH);
    TAKE(unifiedAddressing, UNIFIED_ADDRESSING);
    return cudaSuccess;
}
