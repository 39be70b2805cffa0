// The GPUs, CUDA's start and its errors, as the runtime, the driver and NVML tell of them.
#include <dlfcn.h>
#include <execinfo.h>
#include <unistd.h>

#include <cstring>
#include <map>
#include <sstream>
#include <vector>

#include "runtime.h"

using namespace standin;

namespace {

auto& visible = *new std::vector<Gpu*>;
std::atomic<bool> is_forked, has_kernel_failed;
thread_local int current_index;
thread_local cudaError_t last_error;

[[noreturn]] void die(const std::string& reason) {
  fprintf(stderr, "cuda_standin: %s\n", reason.c_str());
  abort();
}

std::vector<std::string> split(const std::string& text, char separator) {
  std::vector<std::string> words;
  std::istringstream stream(text);
  for (std::string word; getline(stream, word, separator);) words.push_back(word);
  return words;
}

Gpu model_named(const std::string& name) {
  if (name == "4090") return {"NVIDIA GeForce RTX 4090", 8, 9, 128, 24ull << 30};
  if (name == "3060") return {"NVIDIA GeForce RTX 3060", 8, 6, 28, 12ull << 30};
  if (name == "T4") return {"Tesla T4", 7, 5, 40, 15ull << 30};
  die("STANDIN_GPUS names the model " + name + "; allowed: 4090, 3060, T4");
}

// All GPUs of the machine. A fork reads the variable again, so that each test can choose its own.
std::vector<Gpu>& installed() {
  static std::vector<Gpu>* gpus;
  static pid_t reader;
  if (reader == getpid()) return *gpus;
  auto* parsed = new std::vector<Gpu>;
  for (auto& text : split(setting("STANDIN_GPUS", "4090,4090"), ',')) {
    auto fields = split(text, ':');
    Gpu gpu = model_named(fields.at(0));
    if (fields.size() > 1) gpu.slowness = stod(fields[1]);
    if (fields.size() > 2) gpu.capacity = stoull(fields[2]) << 20;
    gpu.number = parsed->size();
    parsed->push_back(gpu);
  }
  gpus = parsed;
  reader = getpid();
  return *gpus;
}

std::string uuid(const Gpu& gpu) {
  return "GPU-a" + std::to_string(gpu.number) + "000000-0000-0000-0000-000000000000";
}

// A word of CUDA_VISIBLE_DEVICES is a number, or the beginning of a UUID.
Gpu* gpu_named(const std::string& word) {
  for (auto& gpu : installed()) {
    bool is_uuid = word.size() > strlen("GPU-a") && uuid(gpu).starts_with(word);
    if (is_uuid || word == std::to_string(gpu.number)) return &gpu;
  }
  return nullptr;
}

// CUDA reads its variable once, and stops at the first word that names no GPU.
void find_visible() {
  for (auto& word : split(setting("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7"), ',')) {
    Gpu* gpu = gpu_named(word);
    if (!gpu) break;
    gpu->index = visible.size();
    gpu->default_stream = new_stream(gpu);
    visible.push_back(gpu);
  }
  if (visible.empty()) return;
  reserve_addresses();
  pthread_atfork(nullptr, nullptr, [] { is_forked = true; });
}

// No stream may be inside one of torch's kernels while torch is unloaded.
void drop_queued_work() {
  if (is_forked) return;
  has_kernel_failed = true;
  finish_all_streams();
  has_kernel_failed = false;
}

// kernels.so links against torch, so it can't be preloaded into every program as this library is.
void load_kernels() {
  static std::atomic<bool> is_loaded;
  if (is_loaded || !dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD)) return;
  if (is_loaded.exchange(true)) return;
  Dl_info library;
  dladdr((void*)&load_kernels, &library);
  std::string path = library.dli_fname;
  path = path.substr(0, path.rfind('/')) + "/kernels.so";
  if (!dlopen(path.c_str(), RTLD_NOW)) die(dlerror());
  using AtExit = int (*)(void (*)());
  if (auto at_exit = (AtExit)dlsym(RTLD_DEFAULT, "Py_AtExit")) at_exit(drop_queued_work);
}

cudaError_t check_index(int index) {
  TRY(start_cuda());
  REQUIRE(size_t(index) < visible.size(), cudaErrorInvalidDevice);
  return cudaSuccess;
}

int not_supported() { return cudaErrorNotSupported; }

}  // namespace

namespace standin {

Gpu* current_gpu() { return visible[current_index]; }
int physical_gpu() { return current_gpu()->number; }
int num_multiprocessors() { return current_gpu()->num_multiprocessors; }

cudaError_t start_cuda() {
  static std::once_flag once;
  std::call_once(once, find_visible);
  REQUIRE(!is_forked, cudaErrorInitializationError);
  REQUIRE(!visible.empty(), cudaErrorNoDevice);
  return cudaSuccess;
}

cudaError_t open_context() {
  TRY(start_cuda());
  if (!current_gpu()->has_context && getenv("STANDIN_TRACE")) {
    fprintf(stderr, "cuda_standin: process %d opens GPU %d\n", getpid(), physical_gpu());
    void* frames[10];
    backtrace_symbols_fd(frames, backtrace(frames, std::size(frames)), STDERR_FILENO);
  }
  current_gpu()->has_context = true;
  return kernel_error();
}

cudaError_t fail(cudaError_t error) { return last_error = error; }
cudaError_t kernel_error() { return has_failed() ? fail(cudaErrorAssert) : cudaSuccess; }
bool has_failed() { return has_kernel_failed; }

void fail_kernel(const std::string& reason) {
  fprintf(stderr, "cuda_standin: %s\n", reason.c_str());
  has_kernel_failed = true;
}

}  // namespace standin

extern "C" {

// `field` is a position in the class Counts of standin.py.
long standin_count(int field) {
  long opened = 0;
  for (auto& gpu : installed()) opened |= gpu.has_context << gpu.number;
  long values[] = {counts.launches, counts.waits, counts.bytes_to_gpu, counts.bytes_to_host,
                   opened};
  return values[field];
}

// The runtime.

cudaError_t cudaGetDeviceCount(int* count) {
  *count = 0;
  TRY(start_cuda());
  load_kernels();  // torch asks for the count before it runs any operator
  *count = visible.size();
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* index) {
  *index = current_index;
  return start_cuda();
}

cudaError_t cudaSetDevice(int index) {
  TRY(check_index(index));
  current_index = index;
  return has_failed() ? cudaSuccess : open_context();
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }

cudaError_t cudaPeekAtLastError() {
  TRY(kernel_error());
  return last_error;
}

cudaError_t cudaGetLastError() {
  cudaError_t error = cudaPeekAtLastError();
  last_error = cudaSuccess;
  return error;
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = false;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char* text, int size, int index) {
  TRY(check_index(index));
  snprintf(text, size, "0000:%02x:00.0", visible[index]->number + 1);
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int index) {
  TRY(check_index(index));
  Gpu& gpu = *visible[index];
  cudaDeviceProp& p = *properties = {};
  strcpy(p.name, gpu.name);
  p.uuid.bytes[0] = 0xa0 + gpu.number;
  p.pciBusID = gpu.number + 1;
  p.totalGlobalMem = gpu.capacity;
  p.major = gpu.major;
  p.minor = gpu.minor;
  p.multiProcessorCount = gpu.num_multiprocessors;
  // torch only sizes its launches by the rest, so plausible values are enough.
  p.warpSize = 32;
  p.maxThreadsPerBlock = p.maxThreadsDim[0] = p.maxThreadsDim[1] = 1024;
  p.maxThreadsDim[2] = 64;
  p.maxGridSize[0] = INT32_MAX;
  p.maxGridSize[1] = p.maxGridSize[2] = 65535;
  p.maxBlocksPerMultiProcessor = 16;
  p.maxThreadsPerMultiProcessor = gpu.major < 8 ? 1024 : 1536;
  p.regsPerBlock = p.regsPerMultiprocessor = 65536;
  p.sharedMemPerBlock = 48 << 10;
  p.sharedMemPerBlockOptin = 99 << 10;
  p.sharedMemPerMultiprocessor = 100 << 10;
  p.l2CacheSize = 4 << 20;
  p.memoryBusWidth = 256;
  p.unifiedAddressing = p.canMapHostMemory = p.hostRegisterSupported = true;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int index) {
  cudaDeviceProp p;
  TRY(cudaGetDeviceProperties(&p, index));
  std::map<int, size_t> known = {
      {cudaDevAttrMultiProcessorCount, p.multiProcessorCount},
      {cudaDevAttrComputeCapabilityMajor, p.major},
      {cudaDevAttrComputeCapabilityMinor, p.minor},
      {cudaDevAttrMaxGridDimX, p.maxGridSize[0]},
      {cudaDevAttrWarpSize, p.warpSize},
      {cudaDevAttrMaxThreadsPerBlock, p.maxThreadsPerBlock},
      {cudaDevAttrMaxThreadsPerMultiProcessor, p.maxThreadsPerMultiProcessor},
      {cudaDevAttrMaxSharedMemoryPerBlock, p.sharedMemPerBlock},
      {cudaDevAttrMaxSharedMemoryPerBlockOptin, p.sharedMemPerBlockOptin},
      {cudaDevAttrMaxSharedMemoryPerMultiprocessor, p.sharedMemPerMultiprocessor},
      {cudaDevAttrClockRate, 1000000},
  };
  *value = known[attribute];  // 0 for all others, which mostly means "not supported"
  return cudaSuccess;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (!*function) *function = (void*)not_supported;
  if (result) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

// The driver. Its errors and attributes have the runtime's numbers.

int cuInit(unsigned) { return start_cuda(); }

int cuDeviceGet(int* device, int index) {
  *device = index;
  return 0;
}

int cuDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int index) {
  return cudaDeviceGetAttribute(value, attribute, index);
}

int cuCtxGetCurrent(void** context) {
  TRY(start_cuda());
  *context = current_gpu();
  return 0;
}

int cuDevicePrimaryCtxGetState(int index, unsigned* flags, int* is_active) {
  TRY(check_index(index));
  *flags = 0;
  *is_active = visible[index]->has_context;
  return 0;
}

int cuGetErrorString(cudaError_t error, const char** text) {
  *text = cudaGetErrorString(error);
  return 0;
}

// NVML. It sees all GPUs, and doesn't start CUDA.

int nvmlDeviceGetCount_v2(unsigned* count) {
  *count = installed().size();
  return 0;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned number, Gpu** gpu) {
  constexpr int INVALID_ARGUMENT = 2;
  if (number >= installed().size()) return INVALID_ARGUMENT;
  *gpu = &installed()[number];
  return 0;
}

int nvmlDeviceGetUUID(Gpu* gpu, char* text, unsigned size) {
  snprintf(text, size, "%s", uuid(*gpu).c_str());
  return 0;
}

int nvmlDeviceGetName(Gpu* gpu, char* text, unsigned size) {
  snprintf(text, size, "%s", gpu->name);
  return 0;
}

int nvmlDeviceGetComputeRunningProcesses(Gpu*, unsigned* count, void*) {
  *count = 0;
  return 0;
}

}  // extern "C"
