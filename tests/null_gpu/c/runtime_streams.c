/* Streams, events and graphs. A graph has no contents and takes no memory, and launching it does nothing. */

/* Any fixed time will do. A long one keeps the repetitions of an autotuner few. */
#define ELAPSED_MILLISECONDS 20

cudaError_t cudaStreamCreate(cudaStream_t *stream)
{
    *stream = new_handle();
    return noted(ensure_context());
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t *stream, unsigned flags) { return cudaStreamCreate(stream); }

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int priority) { return cudaStreamCreate(stream); }

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int *priority)
{
    *priority = 0;
    return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream)
{
    return noted(open_capture_of(stream) ? cudaErrorStreamCaptureUnsupported : cudaSuccess);
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void *data)
{
    if (!open_capture_of(stream))
        function(data);
    return cudaSuccess;
}

cudaError_t cudaStreamAddCallback(cudaStream_t stream, cudaStreamCallback_t function, void *data, unsigned flags)
{
    function(stream, cudaSuccess, data);
    return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t *event)
{
    *event = new_handle();
    return noted(ensure_context());
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned flags) { return cudaEventCreate(event); }

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream)
{
    ((Timeline *)event)->capture = open_capture_of(stream);
    return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) { return cudaEventRecord(event, stream); }

cudaError_t cudaEventElapsedTime(float *milliseconds, cudaEvent_t start, cudaEvent_t end)
{
    *milliseconds = ELAPSED_MILLISECONDS;
    return cudaSuccess;
}

/* A stream that waits for a captured event joins the capture. */
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags)
{
    if (open_capture_of(event) && !is_default_stream(stream))
        ((Timeline *)stream)->capture = open_capture_of(event);
    return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, enum cudaStreamCaptureMode mode)
{
    static unsigned long long count;
    if (is_default_stream(stream))
        return noted(null_gpu_unmodelled("a capture of a default stream"));
    Capture *capture = malloc(sizeof *capture);
    *capture = (Capture){__sync_add_and_fetch(&count, 1), 1};
    ((Timeline *)stream)->capture = capture;
    return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph)
{
    Capture *capture = open_capture_of(stream);
    if (!capture)
        return noted(cudaErrorIllegalState);
    if (capture->id == 1)
        null_gpu_report("captured a graph");
    capture->is_open = 0;
    *graph = (cudaGraph_t)capture;
    return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status)
{
    return noted(cuStreamIsCapturing(stream, (CUstreamCaptureStatus *)status));
}

#if CUDART_VERSION >= 13000
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status, unsigned long long *id,
                                     cudaGraph_t *graph, const cudaGraphNode_t **nodes, const cudaGraphEdgeData **edges,
                                     size_t *count)
{
    Capture *capture = open_capture_of(stream);
    if (capture && id)
        *id = capture->id;
    if (graph)
        *graph = (cudaGraph_t)capture;
    if (count)
        *count = 0;
    return cudaStreamIsCapturing(stream, status);
}
#endif

/* PyTorch warns about a graph whose count is 0. No node is ever listed. */
cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t *nodes, size_t *count)
{
    *count = nodes ? 0 : 1;
    return cudaSuccess;
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t *executable, cudaGraph_t graph, unsigned long long flags)
{
    *executable = new_handle();
    return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t *executable, cudaGraph_t graph, unsigned long long flags)
{
    return cudaGraphInstantiate(executable, graph, flags);
}

cudaError_t cudaUserObjectCreate(cudaUserObject_t *object, void *pointer, cudaHostFn_t destroy, unsigned count, unsigned flags)
{
    *object = new_handle();
    return cudaSuccess;
}
