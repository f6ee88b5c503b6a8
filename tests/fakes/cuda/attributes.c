/* The attributes of devices, kernels and pointers. One that is not listed here is reported. */

static CUresult unmodelled_attribute(const char *function, int attribute)
{
    char call[80];
    snprintf(call, sizeof call, "%s(%d)", function, attribute);
    return null_gpu_unmodelled(call);
}

/* Those of the T4, A100, RTX 3090, RTX 4090, H100, B200 and RTX 5090. */
static int multiprocessors_of(int capability)
{
    static const int COUNTS[][2] = {{75, 40}, {80, 108}, {86, 82}, {89, 128}, {90, 132}, {100, 148}, {120, 170}};
    for (size_t i = 0; i < sizeof COUNTS / sizeof *COUNTS; i++)
        if (COUNTS[i][0] == capability)
            return COUNTS[i][1];
    return 128;
}

CUresult cuDeviceGetAttribute(int *to, CUdevice_attribute attribute, CUdevice device)
{
    CALL_ON(device);
    const Device *card = card_of(&contexts[device]);
    int capability = card->capability_major * 10 + card->capability_minor;
    int is_for_data_centres = capability == 80 || card->capability_major == 9 || card->capability_major == 10;
    switch (attribute) {
#define IS(name, value) case CU_DEVICE_ATTRIBUTE_##name: *to = value; return CUDA_SUCCESS
        IS(COMPUTE_CAPABILITY_MAJOR, card->capability_major);
        IS(COMPUTE_CAPABILITY_MINOR, card->capability_minor);
        IS(MULTIPROCESSOR_COUNT, multiprocessors_of(capability));
        IS(PCI_DOMAIN_ID, 0);
        IS(PCI_BUS_ID, strtol(strchr(card->pci, ':') + 1, NULL, 16));
        IS(PCI_DEVICE_ID, 0);
        /* Limits. */
        IS(WARP_SIZE, 32);
        IS(MAX_THREADS_PER_BLOCK, THREADS_MAX);
        IS(MAX_BLOCK_DIM_X, THREADS_MAX);
        IS(MAX_BLOCK_DIM_Y, THREADS_MAX);
        IS(MAX_BLOCK_DIM_Z, 64);
        IS(MAX_GRID_DIM_X, INT_MAX);
        IS(MAX_GRID_DIM_Y, 65535);
        IS(MAX_GRID_DIM_Z, 65535);
        IS(MAX_THREADS_PER_MULTIPROCESSOR, is_for_data_centres ? 2048 : capability == 75 ? 1024 : 1536);
        IS(MAX_BLOCKS_PER_MULTIPROCESSOR, is_for_data_centres ? 32 : 16);
        IS(MAX_REGISTERS_PER_BLOCK, 65536);
        IS(MAX_REGISTERS_PER_MULTIPROCESSOR, 65536);
        IS(MAX_SHARED_MEMORY_PER_BLOCK, 48 * 1024);
        IS(MAX_SHARED_MEMORY_PER_BLOCK_OPTIN, shared_bytes_max(card));
        IS(MAX_SHARED_MEMORY_PER_MULTIPROCESSOR, shared_bytes_max(card) + (capability >= 80 ? 1024 : 0));
        IS(RESERVED_SHARED_MEMORY_PER_BLOCK, capability >= 80 ? 1024 : 0);
        IS(TOTAL_CONSTANT_MEMORY, 65536);
        IS(TEXTURE_ALIGNMENT, 512);
        /* Speeds, which are not those of any card. */
        IS(CLOCK_RATE, 2000000);
        IS(MEMORY_CLOCK_RATE, 10000000);
        IS(GLOBAL_MEMORY_BUS_WIDTH, 384);
        IS(L2_CACHE_SIZE, 4 * MIB);
        /* Features. */
        IS(CAN_MAP_HOST_MEMORY, 1);
        IS(CAN_USE_HOST_POINTER_FOR_REGISTERED_MEM, 1);
        IS(CLUSTER_LAUNCH, capability >= 90);
        IS(COMPUTE_MODE, card->compute_mode);
        IS(CONCURRENT_KERNELS, 1);
        IS(COOPERATIVE_LAUNCH, 1);
        IS(GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED, 0);
        IS(HANDLE_TYPE_FABRIC_SUPPORTED, 0);
        IS(HOST_REGISTER_SUPPORTED, 1);
        IS(INTEGRATED, 0);
        IS(MEMORY_POOLS_SUPPORTED, 1);
        IS(MULTICAST_SUPPORTED, 0);
        IS(UNIFIED_ADDRESSING, 1);
        IS(VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED, 1);
#undef IS
    default:
        return unmodelled_attribute(__func__, attribute);
    }
}

CUresult cuCtxGetLimit(size_t *to, CUlimit limit)
{
    CALL_IN_CONTEXT();
    *to = MIB;
    return CUDA_SUCCESS;
}

/* A kernel's registers and its static shared memory are not read from its code. */
CUresult cuFuncGetAttribute(int *to, CUfunction_attribute attribute, CUfunction function)
{
    CALL_IN_CONTEXT();
    const Form *form;
    TRY(load_function(function, &form));
    switch (attribute) {
#define IS(name, value) case CU_FUNC_ATTRIBUTE_##name: *to = value; return CUDA_SUCCESS
        IS(MAX_THREADS_PER_BLOCK, THREADS_MAX);
        IS(NUM_REGS, 32);
        IS(SHARED_SIZE_BYTES, 0);
        IS(CONST_SIZE_BYTES, 0);
        IS(LOCAL_SIZE_BYTES, 0);
        IS(MAX_DYNAMIC_SHARED_SIZE_BYTES, 48 * 1024);
        IS(PTX_VERSION, form->capability);
        IS(BINARY_VERSION, form->capability);
#undef IS
    default:
        return unmodelled_attribute(__func__, attribute);
    }
}

CUresult cuFuncSetAttribute(CUfunction function, CUfunction_attribute attribute, int value)
{
    CALL_IN_CONTEXT();
    const Form *form;
    TRY(load_function(function, &form));
    int is_too_large =
        attribute == CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES && value > shared_bytes_max(card_of(current));
    if (is_too_large)
        null_gpu_report("refused %d %s, which wants %d bytes of shared memory", 1, function->name, value);
    return is_too_large ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuOccupancyMaxActiveBlocksPerMultiprocessor(int *count, CUfunction function, int threads, size_t shared_bytes)
{
    CALL_IN_CONTEXT();
    const Form *form;
    *count = 2;
    return load_function(function, &form);
}

CUresult cuOccupancyMaxActiveClusters(int *count, CUfunction function, const CUlaunchConfig *config)
{
    CALL_IN_CONTEXT();
    const Form *form;
    *count = 16;
    return load_function(function, &form);
}

CUresult cuPointerGetAttribute(void *to, CUpointer_attribute attribute, CUdeviceptr pointer)
{
    CALL();
    const Block *block = block_at((void *)pointer);
    if (!block)
        return CUDA_ERROR_INVALID_VALUE;
    switch (attribute) {
#define IS(name, type, value) case CU_POINTER_ATTRIBUTE_##name: *(type *)to = value; return CUDA_SUCCESS
        IS(CONTEXT, CUcontext, block->context);
        IS(DEVICE_ORDINAL, int, block->context - contexts);
        IS(DEVICE_POINTER, CUdeviceptr, pointer);
        IS(MEMORY_TYPE, unsigned, block->location == ON_DEVICE ? CU_MEMORYTYPE_DEVICE : CU_MEMORYTYPE_HOST);
        IS(RANGE_START_ADDR, void *, block->start);
        IS(RANGE_SIZE, size_t, block->size);
#undef IS
    default:
        return unmodelled_attribute(__func__, attribute);
    }
}

/* Unlike the function above, it accepts a pointer that CUDA does not know. */
CUresult cuPointerGetAttributes(unsigned count, CUpointer_attribute *attributes, void **to, CUdeviceptr pointer)
{
    CALL();
    for (unsigned i = 0; i < count && block_at((void *)pointer); i++)
        TRY(cuPointerGetAttribute(to[i], attributes[i], pointer));
    return CUDA_SUCCESS;
}
