/* The kernels that nvcc has compiled into a program. The toolkit's crt/ headers declare the __cuda functions. */

typedef struct {
    const void *image;
    CUlibrary library; /* NULL until one of its kernels is used */
} Binary;

typedef struct {
    const void *stub; /* the host function that stands for it */
    const char *name;
    Binary *binary;
    CUkernel loaded;
} Kernel;

static void *kernels;
static pthread_mutex_t kernels_lock = PTHREAD_MUTEX_INITIALIZER;

static int by_stub(const void *one, const void *other)
{
    const char *a = ((const Kernel *)one)->stub, *b = ((const Kernel *)other)->stub;
    return a < b ? -1 : a > b;
}

void **__cudaRegisterFatBinary(void *image)
{
    Binary *binary = malloc(sizeof *binary);
    *binary = (Binary){image, NULL};
    return (void **)binary;
}

void __cudaRegisterFunction(void **binary, const char *stub, char *device_function, const char *name)
{
    Kernel *kernel = malloc(sizeof *kernel);
    *kernel = (Kernel){stub, name, (Binary *)binary, NULL};
    pthread_mutex_lock(&kernels_lock);
    tsearch(kernel, &kernels, by_stub);
    pthread_mutex_unlock(&kernels_lock);
}

/* The runtime also accepts the handle of a library's kernel in place of a stub. */
static CUfunction function_of(const void *stub)
{
    pthread_mutex_lock(&kernels_lock);
    Kernel **found = tfind(&(Kernel){.stub = stub}, &kernels, by_stub);
    Kernel *kernel = found ? *found : NULL;
    if (kernel && !kernel->binary->library)
        cuLibraryLoadData(&kernel->binary->library, kernel->binary->image, NULL, NULL, 0, NULL, NULL, 0);
    if (kernel && !kernel->loaded)
        cuLibraryGetKernel(&kernel->loaded, kernel->binary->library, kernel->name);
    pthread_mutex_unlock(&kernels_lock);
    return kernel ? (CUfunction)kernel->loaded : (CUfunction)stub;
}

cudaError_t cudaLaunchKernel(const void *stub, dim3 grid, dim3 block, void **parameters, size_t shared_bytes, cudaStream_t stream)
{
    return IN_CONTEXT(cuLaunchKernel(function_of(stub), grid.x, grid.y, grid.z, block.x, block.y, block.z, shared_bytes,
                                     stream, parameters, NULL));
}

cudaError_t cudaLaunchCooperativeKernel(const void *stub, dim3 grid, dim3 block, void **parameters, size_t shared_bytes, cudaStream_t stream)
{
    return cudaLaunchKernel(stub, grid, block, parameters, shared_bytes, stream);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *config, const void *stub, void **parameters)
{
    return cudaLaunchKernel(stub, config->gridDim, config->blockDim, parameters, config->dynamicSmemBytes, config->stream);
}

/* nvcc turns kernel<<<…>>>(…) into the next four calls. */
static __thread cudaLaunchConfig_t pushed;

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, cudaStream_t stream)
{
    pushed = (cudaLaunchConfig_t){.gridDim = grid, .blockDim = block, .dynamicSmemBytes = shared_bytes, .stream = stream};
    return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared_bytes, cudaStream_t *stream)
{
    *grid = pushed.gridDim;
    *block = pushed.blockDim;
    *shared_bytes = pushed.dynamicSmemBytes;
    *stream = pushed.stream;
    return cudaSuccess;
}

cudaError_t __cudaGetKernel(const void **kernel, const void *stub)
{
    *kernel = stub;
    return cudaSuccess;
}

cudaError_t __cudaLaunchKernel(const void *kernel, dim3 grid, dim3 block, void **parameters, size_t shared_bytes, cudaStream_t stream)
{
    return cudaLaunchKernel(kernel, grid, block, parameters, shared_bytes, stream);
}

cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes *to, const void *stub)
{
    memset(to, 0, sizeof *to);
    TRY(ensure_context());
    CUfunction function = function_of(stub);
    TRY(cuFuncGetAttribute(&to->maxThreadsPerBlock, CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK, function));
    TRY(cuFuncGetAttribute(&to->numRegs, CU_FUNC_ATTRIBUTE_NUM_REGS, function));
    TRY(cuFuncGetAttribute(&to->maxDynamicSharedSizeBytes, CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES, function));
    TRY(cuFuncGetAttribute(&to->ptxVersion, CU_FUNC_ATTRIBUTE_PTX_VERSION, function));
    return noted(cuFuncGetAttribute(&to->binaryVersion, CU_FUNC_ATTRIBUTE_BINARY_VERSION, function));
}

cudaError_t cudaFuncSetAttribute(const void *stub, enum cudaFuncAttribute attribute, int value)
{
    return IN_CONTEXT(cuFuncSetAttribute(function_of(stub), (CUfunction_attribute)attribute, value));
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int *count, const void *stub, int threads, size_t shared_bytes)
{
    return IN_CONTEXT(cuOccupancyMaxActiveBlocksPerMultiprocessor(count, function_of(stub), threads, shared_bytes));
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *count, const void *stub, int threads, size_t shared_bytes, unsigned flags)
{
    return cudaOccupancyMaxActiveBlocksPerMultiprocessor(count, stub, threads, shared_bytes);
}

cudaError_t cudaOccupancyMaxActiveClusters(int *count, const void *stub, const cudaLaunchConfig_t *config)
{
    return IN_CONTEXT(cuOccupancyMaxActiveClusters(count, function_of(stub), NULL));
}

/* Only the host's code uses the address, and no kernel reads the variable. */
cudaError_t cudaGetSymbolAddress(void **address, const void *symbol)
{
    *address = calloc(1, QUEUED_COPY_BYTES_MAX);
    return cudaSuccess;
}
