// What the parts of the CUDA runtime share: devices, memory, streams, graphs and launches.
//
// Global containers are made with `new` and never destroyed. The streams' threads and torch's
// destructors still use them while the process exits.
#pragma once

#include <cuda_runtime_api.h>

#include <atomic>
#include <cstdlib>
#include <mutex>

#include "standin.h"

// Both leave the calling function with a cudaError_t.
#define TRY(call) \
  if (cudaError_t error = (call)) return error
#define REQUIRE(condition, error) \
  if (!(condition)) return fail(error)

namespace standin {

using Lock = std::unique_lock<std::mutex>;
class Stream;

struct Gpu {
  const char* name;
  int major, minor;  // the compute capability
  int num_multiprocessors;
  size_t capacity;
  double slowness = 1;  // a factor on each kernel's time
  int number = 0;       // in the machine
  int index = 0;        // among those that this process sees
  size_t used = 0;
  bool has_context = false;
  Stream* default_stream = nullptr;
};

// Tests read these through standin.py.
struct Counts {
  std::atomic<long> launches, waits, bytes_to_gpu, bytes_to_host;
};
inline Counts counts;

inline const char* setting(const char* variable, const char* fallback) {
  const char* value = getenv(variable);
  return value ? value : fallback;
}

// devices.cpp
Gpu* current_gpu();
cudaError_t start_cuda();    // fails without a GPU, and in a fork of a process that has started
cudaError_t open_context();  // starts CUDA and opens the current GPU
cudaError_t kernel_error();  // of an earlier kernel, or cudaSuccess
cudaError_t fail(cudaError_t error);  // keeps it for cudaGetLastError, and returns it

// memory.cpp
void reserve_addresses();

// streams.cpp
Stream* new_stream(Gpu* gpu);
Stream* stream_of(void* handle);
void sleep_for(double seconds);

// graphs.cpp
cudaGraph_t capture_on(Stream* stream);  // or null
void add_to_graph(cudaGraph_t graph, std::function<void()> work);
void join_capture(cudaGraph_t graph, Stream* stream);  // unless that capture has ended
cudaError_t spoil(cudaGraph_t graph);                  // fails, unless the graph is null
cudaError_t refuse_in_capture();  // for a call that CUDA counts as unsafe, in any thread

}  // namespace standin
