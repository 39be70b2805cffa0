// CUDA graphs. A capturing stream keeps its work in a list, and a launch queues that list again.
// The work holds only addresses, so a replay uses whatever lies there by then.
#include <algorithm>
#include <map>
#include <thread>
#include <vector>

#include "runtime.h"

using namespace standin;

// What a cudaGraph_t points to. None is ever freed, since queued replays may still use it.
struct CUgraph_st {
  cudaStreamCaptureMode mode;
  Stream* origin;
  std::thread::id thread = std::this_thread::get_id();
  bool is_spoilt = false;
  std::vector<std::function<void()>> work;
};

namespace {

std::mutex mutex;
auto& captures = *new std::map<Stream*, cudaGraph_t>;
thread_local cudaStreamCaptureMode own_mode = cudaStreamCaptureModeGlobal;

bool forbids(cudaGraph_t graph) {
  if (own_mode == cudaStreamCaptureModeRelaxed) return false;
  if (graph->thread == std::this_thread::get_id())
    return graph->mode != cudaStreamCaptureModeRelaxed;
  return graph->mode == cudaStreamCaptureModeGlobal && own_mode == cudaStreamCaptureModeGlobal;
}

}  // namespace

namespace standin {

cudaGraph_t capture_on(Stream* stream) {
  Lock lock(mutex);
  auto found = captures.find(stream);
  return found == captures.end() ? nullptr : found->second;
}

bool is_capturing(void* stream) { return capture_on(stream_of(stream)); }

void add_to_graph(cudaGraph_t graph, std::function<void()> work) {
  Lock lock(mutex);
  graph->work.push_back(std::move(work));
}

void join_capture(cudaGraph_t graph, Stream* stream) {
  Lock lock(mutex);
  if (captures.contains(graph->origin) && captures[graph->origin] == graph) captures[stream] = graph;
}

cudaError_t spoil(cudaGraph_t graph) {
  if (!graph) return cudaSuccess;
  Lock lock(mutex);
  graph->is_spoilt = true;
  return fail(cudaErrorStreamCaptureUnsupported);
}

cudaError_t refuse_in_capture() {
  Lock lock(mutex);
  auto found = std::ranges::find_if(captures, [](auto& entry) { return forbids(entry.second); });
  cudaGraph_t graph = found == captures.end() ? nullptr : found->second;
  lock.unlock();
  return spoil(graph);
}

}  // namespace standin

extern "C" {

cudaError_t cudaStreamBeginCapture(cudaStream_t handle, cudaStreamCaptureMode mode) {
  TRY(open_context());
  Stream* stream = stream_of(handle);
  Lock lock(mutex);
  REQUIRE(!captures.contains(stream), cudaErrorIllegalState);
  captures[stream] = new CUgraph_st{mode, stream};
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t handle, cudaGraph_t* result) {
  cudaGraph_t graph = capture_on(stream_of(handle));
  REQUIRE(graph, cudaErrorIllegalState);
  Lock lock(mutex);
  std::erase_if(captures, [=](auto& entry) { return entry.second == graph; });
  *result = graph->is_spoilt ? nullptr : graph;
  REQUIRE(*result, cudaErrorStreamCaptureInvalidated);
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t handle, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t* result,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData**,
                                     size_t* num_dependencies) {
  TRY(start_cuda());
  cudaGraph_t graph = capture_on(stream_of(handle));
  *status = graph ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  if (id) *id = (uintptr_t)graph;
  if (result) *result = graph;
  if (num_dependencies) *num_dependencies = 0;
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return cudaStreamGetCaptureInfo(stream, status, nullptr, nullptr, nullptr, nullptr, nullptr);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, own_mode);
  return cudaSuccess;
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* num_nodes) {
  *num_nodes = graph->work.size();
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph,
                                          unsigned long long) {
  *executable = (cudaGraphExec_t)graph;
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t* executable, cudaGraph_t graph,
                                 unsigned long long flags) {
  return cudaGraphInstantiateWithFlags(executable, graph, flags);
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  TRY(open_context());
  counts.launches++;
  enqueue(stream, [graph = (cudaGraph_t)executable] {
    for (auto& work : graph->work) work();
  });
  return kernel_error();
}

cudaError_t cudaGraphDestroy(cudaGraph_t) { return cudaSuccess; }
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t) { return cudaSuccess; }

// What a graph keeps alive stays so for ever.

cudaError_t cudaUserObjectCreate(cudaUserObject_t*, void*, cudaHostFn_t, unsigned, unsigned) {
  return cudaSuccess;
}

cudaError_t cudaUserObjectRelease(cudaUserObject_t, unsigned) { return cudaSuccess; }

cudaError_t cudaGraphRetainUserObject(cudaGraph_t, cudaUserObject_t, unsigned, unsigned) {
  return cudaSuccess;
}

}  // extern "C"
