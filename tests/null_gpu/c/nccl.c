/* An NCCL whose ranks never meet. Each acts as if all others had its own data, and no buffer takes memory. */

#include <nccl.h>

#include "cuda/null_gpu.h"

struct ncclComm {
    int count, rank;
};

static ncclResult_t create(ncclComm_t *group, int count, int rank)
{
    *group = malloc(sizeof **group);
    **group = (struct ncclComm){count, rank};
    null_gpu_report("joined as rank %d of %d", rank, count);
    return ncclSuccess;
}

static size_t size_of(ncclDataType_t type)
{
    switch (type) {
    case ncclInt64: case ncclUint64: case ncclFloat64: return 8;
    case ncclInt32: case ncclUint32: case ncclFloat32: return 4;
    case ncclFloat16: case ncclBfloat16: return 2;
    default: return 1;
    }
}

static ncclResult_t deliver(void *to, const void *from, size_t size, cudaStream_t stream)
{
    if (from && has_effect(size, stream))
        memmove(to, from, size);
    return ncclSuccess;
}

ncclResult_t ncclGetVersion(int *version)
{
    *version = NCCL_VERSION_CODE;
    return ncclSuccess;
}

const char *ncclGetErrorString(ncclResult_t error) { return "a call that the null GPU does not model"; }

const char *ncclGetLastError(ncclComm_t group) { return ""; }

ncclResult_t ncclGetUniqueId(ncclUniqueId *id)
{
    memset(id, 1, sizeof *id);
    return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t *group, int count, ncclUniqueId id, int rank) { return create(group, count, rank); }

ncclResult_t ncclCommInitRankConfig(ncclComm_t *group, int count, ncclUniqueId id, int rank, ncclConfig_t *config)
{
    return create(group, count, rank);
}

ncclResult_t ncclCommCount(const ncclComm_t group, int *count)
{
    *count = group->count;
    return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t group, int *rank)
{
    *rank = group->rank;
    return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t group, ncclResult_t *error)
{
    *error = ncclSuccess;
    return ncclSuccess;
}

ncclResult_t ncclAllReduce(const void *from, void *to, size_t count, ncclDataType_t type, ncclRedOp_t operation, ncclComm_t group, cudaStream_t stream)
{
    return deliver(to, from, count * size_of(type), stream);
}

ncclResult_t ncclBroadcast(const void *from, void *to, size_t count, ncclDataType_t type, int root, ncclComm_t group, cudaStream_t stream)
{
    return deliver(to, from, count * size_of(type), stream);
}

ncclResult_t ncclAllGather(const void *from, void *to, size_t count, ncclDataType_t type, ncclComm_t group, cudaStream_t stream)
{
    size_t size = count * size_of(type);
    for (int rank = 0; rank < group->count; rank++)
        deliver((char *)to + rank * size, from, size, stream);
    return ncclSuccess;
}
