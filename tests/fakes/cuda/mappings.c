/* Virtual memory management, with which vLLM and llama.cpp map memory into a range that they have reserved.
 *
 * Physical memory is free again when its handle is released and all its mappings are gone.
 */

typedef struct {
    CUcontext context;
    size_t size;
    int references;
} Physical;

typedef struct Mapping {
    CUdeviceptr start;
    Physical *physical;
    struct Mapping *next;
} Mapping;

static Mapping *mappings;

static void drop(Physical *physical)
{
    if (__sync_sub_and_fetch(&physical->references, 1))
        return;
    charge(physical->context, -(long long)physical->size);
    free(physical);
}

CUresult cuMemGetAllocationGranularity(size_t *size, const CUmemAllocationProp *properties, CUmemAllocationGranularity_flags flags)
{
    CALL();
    *size = PAGE_BYTES;
    return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr *address, size_t size, size_t alignment, CUdeviceptr wanted, unsigned long long flags)
{
    /* It needs no context, and PyTorch's expandable segments call it without one. */
    CALL_ON(0);
    CUcontext before = current;
    current = before ?: contexts;
    CUresult error = create(current) ?: allocate((void **)address, size, ON_DEVICE, 0);
    current = before;
    return error;
}

CUresult cuMemAddressFree(CUdeviceptr address, size_t size)
{
    CALL();
    return release((void *)address);
}

CUresult cuMemCreate(CUmemGenericAllocationHandle *handle, size_t size, const CUmemAllocationProp *properties, unsigned long long flags)
{
    CALL_ON(properties->location.id);
    CUcontext context = &contexts[properties->location.id];
    TRY(size % PAGE_BYTES ? CUDA_ERROR_INVALID_VALUE : create(context));
    TRY(charge(context, size));
    Physical *physical = malloc(sizeof *physical);
    *physical = (Physical){context, size, 1};
    *handle = (uintptr_t)physical;
    return CUDA_SUCCESS;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle)
{
    CALL();
    drop((Physical *)handle);
    return CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr address, size_t size, size_t offset, CUmemGenericAllocationHandle handle, unsigned long long flags)
{
    CALL();
    if (!block_at((void *)address))
        return CUDA_ERROR_INVALID_VALUE;
    Mapping *mapping = malloc(sizeof *mapping);
    __sync_add_and_fetch(&((Physical *)handle)->references, 1);
    pthread_mutex_lock(&lock);
    *mapping = (Mapping){address, (Physical *)handle, mappings};
    mappings = mapping;
    pthread_mutex_unlock(&lock);
    return CUDA_SUCCESS;
}

CUresult cuMemUnmap(CUdeviceptr address, size_t size)
{
    CALL();
    pthread_mutex_lock(&lock);
    for (Mapping **link = &mappings; *link;) {
        Mapping *mapping = *link;
        if (mapping->start < address || mapping->start >= address + size) {
            link = &mapping->next;
            continue;
        }
        *link = mapping->next;
        drop(mapping->physical);
        free(mapping);
    }
    pthread_mutex_unlock(&lock);
    madvise((void *)address, size, MADV_DONTNEED);
    return CUDA_SUCCESS;
}
