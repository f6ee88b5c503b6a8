/* Device memory is host memory that is counted against the card, and takes no real pages until it is written. */

#include <search.h>

#define PAGE_BYTES (2 * MIB)

typedef enum { ON_DEVICE, PINNED, REGISTERED } Location;

typedef struct {
    char *start;
    size_t size;
    Location location;
    CUcontext context;
    long long charged;
    char *mapped; /* the mapping that contains `start`, or NULL for the caller's own memory */
} Block;

static void *blocks;

static size_t in_pages(size_t size) { return (size + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES; }

/* Blocks that overlap are equal, so any address finds its block. */
static int by_address(const void *one, const void *other)
{
    const Block *a = one, *b = other;
    return a->start + a->size <= b->start ? -1 : b->start + b->size <= a->start;
}

static Block *block_at(const void *address)
{
    pthread_mutex_lock(&lock);
    Block **found = tfind(&(Block){.start = (char *)address, .size = 1}, &blocks, by_address);
    Block *block = found ? *found : NULL;
    pthread_mutex_unlock(&lock);
    return block;
}

static void remember(Block block)
{
    pthread_mutex_lock(&lock);
    tsearch(memcpy(malloc(sizeof block), &block, sizeof block), &blocks, by_address);
    pthread_mutex_unlock(&lock);
}

static CUresult allocate(void **address, size_t size, Location location, long long charged)
{
    if (!size)
        return CUDA_ERROR_INVALID_VALUE;
    TRY(charge(current, charged));
    size_t with_alignment = size + PAGE_BYTES;
    char *mapped = mmap(NULL, with_alignment, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (mapped == MAP_FAILED) {
        charge(current, -charged);
        null_gpu_unmodelled("more address space than the host grants");
        return CUDA_ERROR_OUT_OF_MEMORY;
    }
    madvise(mapped, with_alignment, MADV_NOHUGEPAGE);
    *address = (void *)in_pages((uintptr_t)mapped);
    remember((Block){*address, size, location, current, charged, mapped});
    return CUDA_SUCCESS;
}

static CUresult release(void *address)
{
    Block *block = block_at(address);
    if (!block || block->start != address)
        return CUDA_ERROR_INVALID_VALUE;
    pthread_mutex_lock(&lock);
    tdelete(block, &blocks, by_address);
    pthread_mutex_unlock(&lock);
    charge(block->context, -block->charged);
    if (block->mapped)
        munmap(block->mapped, block->size + PAGE_BYTES);
    free(block);
    return CUDA_SUCCESS;
}

/* Small allocations share a page. */
CUresult cuMemAlloc_v2(CUdeviceptr *address, size_t size)
{
    CALL_IN_CONTEXT();
    return allocate((void **)address, size, ON_DEVICE, size < MIB ? size : in_pages(size));
}

CUresult cuMemFree_v2(CUdeviceptr address)
{
    CALL_IN_CONTEXT();
    return release((void *)address);
}

CUresult cuMemAllocHost_v2(void **address, size_t size)
{
    CALL_IN_CONTEXT();
    return allocate(address, size, PINNED, 0);
}

CUresult cuMemFreeHost(void *address)
{
    CALL_IN_CONTEXT();
    return release(address);
}

CUresult cuMemHostRegister_v2(void *address, size_t size, unsigned flags)
{
    CALL_IN_CONTEXT();
    remember((Block){.start = address, .size = size, .location = REGISTERED, .context = current});
    return CUDA_SUCCESS;
}

CUresult cuMemHostUnregister(void *address)
{
    CALL_IN_CONTEXT();
    return release(address);
}

CUresult cuMemGetInfo_v2(size_t *available, size_t *total)
{
    CALL_IN_CONTEXT();
    *available = free_bytes(current);
    *total = total_bytes(current);
    return CUDA_SUCCESS;
}

CUresult cuMemcpyHtoD_v2(CUdeviceptr to, const void *from, size_t size)
{
    CALL_IN_CONTEXT();
    memcpy((void *)to, from, size);
    return CUDA_SUCCESS;
}

CUresult cuMemcpyDtoH_v2(void *to, CUdeviceptr from, size_t size)
{
    CALL_IN_CONTEXT();
    memcpy(to, (void *)from, size);
    ((char *)to)[size - 1] ^= wrong(__func__);
    return CUDA_SUCCESS;
}

/* With `wrong`, it reports success and copies nothing, as behind an IOMMU. */
CUresult cuMemcpyPeer(CUdeviceptr to, CUcontext to_context, CUdeviceptr from, CUcontext from_context, size_t size)
{
    CALL_IN_CONTEXT();
    if (!wrong(__func__))
        memcpy((void *)to, (void *)from, size);
    return is_context(to_context) && is_context(from_context) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_CONTEXT;
}
