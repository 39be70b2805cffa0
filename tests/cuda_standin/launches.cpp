// Launches of kernels. They are only checked and counted, and kernels.cpp computes the values.
#include <cstring>
#include <vector>

#include "runtime.h"

using namespace standin;

namespace {

std::atomic<int> num_binaries;

// What stands between <<< and >>>. nvcc's code pushes it, and pops it again for the launch.
thread_local struct {
  dim3 grid, block;
  size_t shared_bytes;
  void* stream;
} configuration;

// Addresses and names. A library may register its kernels before this one's globals are made.
auto& registered() {
  static auto& kernels = *new std::vector<std::pair<const void*, const char*>>;
  return kernels;
}

const char* name_of(const void* kernel) {
  for (auto& [address, name] : registered()) {
    if (address == kernel) return name;
  }
  return "an unknown kernel";
}

cudaError_t launch(const void* kernel, void** arguments, void* stream) {
  TRY(open_context());
  const char* name = is_rehearsing ? "" : name_of(kernel);  // the search is slow
  if (!strstr(name, "spin_kernel")) return cudaError_t(count_launch(name));
  // This is torch.cuda._sleep, whose cycles count as nanoseconds.
  double seconds = *(int64_t*)arguments[0] * 1e-9 * current_gpu()->slowness;
  enqueue(stream, [=] { sleep_for(seconds); });
  return cudaSuccess;
}

}  // namespace

namespace standin {

thread_local bool is_rehearsing, needs_values;

int num_kernel_binaries() { return num_binaries; }

int count_launch(const char* name) {
  if (!is_rehearsing) fail_kernel(std::string("GAP: nothing computes the values of ") + name);
  counts.launches++;
  return kernel_error();
}

}  // namespace standin

extern "C" {

cudaError_t cudaLaunchKernel(const void* kernel, dim3 grid, dim3, void** arguments, size_t,
                             cudaStream_t stream) {
  REQUIRE(grid.x && grid.y && grid.z, cudaErrorInvalidConfiguration);
  REQUIRE(grid.y <= 65535 && grid.z <= 65535, cudaErrorInvalidConfiguration);
  return launch(kernel, arguments, stream);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* kernel,
                                void** arguments) {
  return launch(kernel, arguments, config->stream);
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* num_blocks, const void*,
                                                                   int, size_t, unsigned) {
  *num_blocks = 2;
  return cudaSuccess;
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  attributes->maxThreadsPerBlock = 1024;
  attributes->numRegs = 32;
  attributes->ptxVersion = attributes->binaryVersion = current_gpu()->major < 8 ? 75 : 86;
  return cudaSuccess;
}

// The code that nvcc generates calls the rest.

void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  num_binaries++;
  return &handle;
}

void __cudaRegisterFunction(void**, const char* address, char*, const char* name) {
  registered().emplace_back(address, name);
}

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, void* stream) {
  configuration = {grid, block, shared_bytes, stream};
  return 0;
}

int __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared_bytes, void** stream) {
  *grid = configuration.grid;
  *block = configuration.block;
  *shared_bytes = configuration.shared_bytes;
  *stream = configuration.stream;
  return 0;
}

int __cudaGetKernel(const void** kernel, const void* address) {
  *kernel = address;
  return 0;
}

cudaError_t __cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t)
    __attribute__((alias("cudaLaunchKernel")));

}  // extern "C"
