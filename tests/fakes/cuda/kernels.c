/* Load modules, and launch their kernels. */

#define FUNCTION_MARK 0x6b65726e
#define THREADS_MAX 1024

struct CUfunc_st {
    int mark;
    CUmodule module;
    char *name;
    int was_launched;
};

static CUresult new_function(CUfunction *function, CUmodule module, const char *name)
{
    char entry[TEXT_MAX];
    snprintf(entry, sizeof entry, ".entry %s(", name);
    if (module->ptx && !strstr(module->ptx, entry))
        return CUDA_ERROR_NOT_FOUND;
    *function = malloc(sizeof **function);
    **function = (struct CUfunc_st){FUNCTION_MARK, module, strdup(name), 0};
    return CUDA_SUCCESS;
}

/* The kernel of a library is loaded at its first use, so each use may fail. */
static CUresult load_function(CUfunction function, const Form **form)
{
    if (!function || function->mark != FUNCTION_MARK)
        return CUDA_ERROR_INVALID_HANDLE;
    return load(function->module, function->name, form);
}

/* The most that a block may opt in to, from the technical specifications in CUDA's programming guide. */
static int shared_bytes_max(const Device *card)
{
    int capability = card->capability_major * 10 + card->capability_minor;
    int has_large_cache = card->capability_major == 9 || card->capability_major == 10;
    return 1024 * (has_large_cache ? 227 : capability == 80 ? 163 : capability == 75 ? 64 : 99);
}

CUresult cuModuleLoadData(CUmodule *module, const void *image)
{
    CALL_IN_CONTEXT();
    const Form *form;
    TRY(read_image(module, image));
    return load(*module, "a module", &form);
}

CUresult cuModuleGetFunction(CUfunction *function, CUmodule module, const char *name)
{
    CALL_IN_CONTEXT();
    return new_function(function, module, name);
}

CUresult cuLaunchKernel(CUfunction function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                        unsigned block_y, unsigned block_z, unsigned shared_bytes, CUstream stream, void **parameters,
                        void **extra)
{
    CALL_IN_CONTEXT();
    const Form *form;
    TRY(load_function(function, &form));
    if (block_x * block_y * block_z > THREADS_MAX || (int)shared_bytes > shared_bytes_max(card_of(current)))
        return CUDA_ERROR_INVALID_VALUE;
    if (!function->was_launched)
        null_gpu_report("launched %s", function->name);
    function->was_launched = 1;
    if (parameters && !open_capture_of(stream))
        answer(function->name, grid_x, block_x, parameters);
    return CUDA_SUCCESS;
}
