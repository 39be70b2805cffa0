// The CUDA runtime, and the little of the driver and of NVML that torch asks for.
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <execinfo.h>
#include <signal.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <sstream>
#include <thread>
#include <vector>

#include "standin.h"
using namespace standin;
using Lock = std::unique_lock<std::mutex>;

namespace {

double now() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }
void nap(double seconds) { std::this_thread::sleep_for(std::chrono::duration<double>(seconds)); }
const char* setting(const char* name, const char* usual) { return getenv(name) ?: usual; }
std::vector<std::string> split(const std::string& text, char mark) {
  std::vector<std::string> words;
  std::istringstream in(text);
  for (std::string word; getline(in, word, mark);) words.push_back(word);
  return words;
}

struct Gpu;
struct Stream {
  Gpu* gpu;
  std::mutex lock;
  std::condition_variable has_work, has_moved;
  std::deque<std::function<void()>> queue;
  std::atomic<uint64_t> given, done;
  uint64_t wanted = -1;  // the earliest position that a thread waits for

  void serve();
  uint64_t push(std::function<void()> work) {
    if (given - done >= 1024) reach(given - 1020);  // a real queue is finite too
    Lock held(lock);
    if (!given) std::thread(&Stream::serve, this).detach();
    queue.push_back(std::move(work));
    has_work.notify_one();
    return ++given;
  }
  void reach(uint64_t position) {
    for (Lock held(lock); done < position; has_moved.wait(held)) wanted = std::min(wanted, position);
  }
};
struct Event { Gpu* gpu; unsigned flags; Stream* stream; uint64_t position; std::shared_ptr<double> time; };
struct Gpu { const char* name; int major, minor, processors; size_t capacity; double slowness; int number; size_t used; bool has_context; Stream* usual; };
struct Block { size_t size; Gpu* gpu; bool is_registered; };

constexpr size_t SPACE = 1ull << 42;
struct State {
  std::mutex lock;
  std::vector<Gpu*> visible;
  std::vector<Stream*> streams;
  std::map<char*, Block> blocks;  // of devices, and pinned ones
  std::vector<std::pair<const void*, const char*>> kernels;
  char *base, *next;
  std::atomic<long> launches, waits, to_device, to_host, libraries;
  std::atomic<bool> is_started, is_forked, has_failed;
};
State& state() { static State* one = new State(); return *one; }
#define S state()
thread_local int current;
thread_local cudaError_t last_error;
thread_local Stream* served;
thread_local struct { dim3 grid, block; size_t shared; void* stream; } configuration;

void Stream::serve() {
  sigset_t all;
  sigfillset(&all), sigdelset(&all, SIGSEGV), pthread_sigmask(SIG_BLOCK, &all, nullptr);
  served = this;
  for (Lock held(lock);;) {
    has_work.wait(held, [&] { return !queue.empty(); });
    auto work = std::move(queue.front());
    queue.pop_front();
    held.unlock();
    if (!S.has_failed) work();
    work = nullptr;
    held.lock();
    if (++done >= wanted) wanted = -1, has_moved.notify_all();
  }
}

std::vector<Gpu>& gpus() {
  static std::vector<Gpu>* all;
  static pid_t reader;
  if (reader != getpid()) all = [] {
    std::map<std::string, Gpu> models = {{"4090", {"NVIDIA GeForce RTX 4090", 8, 9, 128, 24ull << 30}},
                                         {"3060", {"NVIDIA GeForce RTX 3060", 8, 6, 28, 12ull << 30}},
                                         {"T4", {"Tesla T4", 7, 5, 40, 15ull << 30}}};
    auto* all = new std::vector<Gpu>;
    for (auto& text : split(setting("STANDIN_GPUS", "4090,4090"), ',')) {
      auto words = split(text, ':');
      Gpu gpu = models.at(words[0]);
      gpu.slowness = words.size() > 1 ? stod(words[1]) : 1;
      if (words.size() > 2) gpu.capacity = stoull(words[2]) << 20;
      gpu.number = all->size();
      all->push_back(gpu);
    }
    return all;
  }();
  reader = getpid();
  return *all;
}
std::string uuid(const Gpu& gpu) { return "GPU-a" + std::to_string(gpu.number) + "000000-0000-0000-0000-000000000000"; }
Stream* new_stream(Gpu* gpu) { Lock held(S.lock); return S.streams.emplace_back(new Stream{gpu}); }
void drain(Gpu* gpu) {
  Lock held(S.lock);
  auto streams = S.streams;
  held.unlock();
  for (auto* stream : streams) if (!gpu || stream->gpu == gpu) stream->reach(stream->given);
}

void start() {  // CUDA reads its variable once, and stops at the first word that names no GPU
  for (auto& word : split(setting("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7"), ',')) {
    size_t before = S.visible.size();
    for (auto& gpu : gpus())
      if (word == std::to_string(gpu.number) || (word.size() > 5 && uuid(gpu).starts_with(word))) S.visible.push_back(&gpu);
    if (S.visible.size() == before) break;
    S.visible.back()->usual = new_stream(S.visible.back());
  }
  if (S.visible.empty()) return;
  S.next = S.base = (char*)mmap(nullptr, 2 * SPACE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  madvise(S.base, 2 * SPACE, MADV_DONTFORK);
  pthread_atfork(nullptr, nullptr, [] { S.is_forked = true; });
}
void stop() { if (!S.is_forked) S.has_failed = true, drain(nullptr), S.has_failed = false; }
void load_kernels() {
  if (S.visible.empty() || !dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD)) return;
  Dl_info self;
  dladdr((void*)&start, &self);
  std::string path = self.dli_fname;
  if (!dlopen((path.substr(0, path.rfind('/')) + "/kernels.so").c_str(), RTLD_NOW)) fprintf(stderr, "cuda_standin: %s\n", dlerror()), abort();
  if (auto at_exit = (int (*)(void (*)()))dlsym(RTLD_DEFAULT, "Py_AtExit")) at_exit(stop);
}
cudaError_t fail(cudaError_t error) { return last_error = error; }
cudaError_t started() {
  static bool once = (start(), true);
  return S.is_forked ? fail(cudaErrorInitializationError) : S.visible.empty() ? fail(cudaErrorNoDevice) : cudaSuccess;
}
Gpu* here() { return S.visible[current]; }
cudaError_t health() { return S.has_failed ? fail(cudaErrorAssert) : cudaSuccess; }
#define TRY(call) if (cudaError_t error = (call)) return error
#define REQUIRE(condition, error) if (!(condition)) return fail(error)
#define IS_DEVICE(index) TRY(started()); REQUIRE(size_t(index) < S.visible.size(), cudaErrorInvalidDevice)
cudaError_t context() {
  TRY(started());
  if (!here()->has_context && getenv("STANDIN_TRACE")) {
    void* frames[10];
    fprintf(stderr, "cuda_standin: process %d opens GPU %d\n", getpid(), here()->number), backtrace_symbols_fd(frames, backtrace(frames, 10), 2);
  }
  here()->has_context = true;
  return health();
}
Stream* stream_of(void* handle) { return uintptr_t(handle) <= 2 ? here()->usual : (Stream*)handle; }
cudaError_t wait_for(Stream* stream, uint64_t position) { return S.waits++, stream->reach(position), health(); }

std::pair<char*, Block> block_in(const void* address, size_t size = 1) {
  Lock held(S.lock);
  auto found = S.blocks.lower_bound((char*)address + size);
  if (found == S.blocks.begin() || (--found, found->first + found->second.size <= address)) return {};
  return *found;
}
cudaError_t remember(void* address, Block block) { Lock held(S.lock); S.blocks[(char*)address] = block; return cudaSuccess; }
void forget(void* address) { S.waits++, drain(nullptr); Lock held(S.lock); S.blocks.erase((char*)address); }

cudaError_t launch(const void* kernel, void** arguments, void* stream) {
  TRY(context());
  const char* name = "";
  if (!rehearsing) for (auto& [address, known] : S.kernels) if (address == kernel) name = known;
  if (!strstr(name, "spin_kernel")) return cudaError_t(count_launch(name));
  enqueue(stream, [seconds = *(int64_t*)arguments[0] * 1e-9 * here()->slowness] { nap(seconds); });  // torch.cuda._sleep
  return cudaSuccess;
}

}  // namespace

namespace standin {
thread_local bool rehearsing, needs_values;
char* host_view(const void* address) { return (char*)address + (size_t((char*)address - S.base) < SPACE ? SPACE : 0); }
void enqueue(void* stream, std::function<void()> work) { stream_of(stream)->push(std::move(work)); }
void wait_uncounted(void* stream) { stream_of(stream)->reach(stream_of(stream)->given); }
void drain_all() { drain(nullptr); }
int physical_gpu() { return here()->number; }
int multiprocessors() { return here()->processors; }
int libraries_loaded() { return S.libraries; }
bool has_failed() { return S.has_failed; }
void fail_kernel(const std::string& why) { fprintf(stderr, "cuda_standin: %s\n", why.c_str()), S.has_failed = true; }
int count_launch(const char* name) {
  if (!rehearsing) fail_kernel(std::string("GAP: nothing computes the values of ") + name);
  return S.launches++, health();
}
void stretch(double seconds) {
  thread_local double owed;
  if (!served || (owed += seconds * (served->gpu->slowness - 1)) < 1e-3) return;
  double before = now();
  nap(owed), owed -= now() - before;
}
}  // namespace standin

extern "C" {

// For tests, through ctypes: launches, waits, bytes to the device, bytes to the host, and a bit for each GPU with a context.
long standin_count(int which) {
  long contexts = 0;
  for (auto& gpu : gpus()) contexts |= gpu.has_context << gpu.number;
  return std::vector<long>{S.launches, S.waits, S.to_device, S.to_host, contexts}.at(which);
}

// Devices and errors.
cudaError_t cudaGetDeviceCount(int* count) {
  *count = 0;
  TRY(started());
  if (!S.is_started.exchange(true)) load_kernels();
  return *count = S.visible.size(), cudaSuccess;
}
cudaError_t cudaGetDevice(int* index) { return *index = current, started(); }
cudaError_t cudaSetDevice(int index) { IS_DEVICE(index); current = index; return S.has_failed ? cudaSuccess : context(); }
cudaError_t cudaDriverGetVersion(int* version) { return *version = CUDART_VERSION, cudaSuccess; }
cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }
cudaError_t cudaPeekAtLastError() { return health(), last_error; }
cudaError_t cudaGetLastError() { auto error = cudaPeekAtLastError(); return last_error = cudaSuccess, error; }
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return *can = 0, cudaSuccess; }
cudaError_t cudaDeviceGetPCIBusId(char* text, int size, int index) { return snprintf(text, size, "0000:%02x:00.0", S.visible[index]->number + 1), cudaSuccess; }
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* p, int index) {
  IS_DEVICE(index);
  Gpu& gpu = *S.visible[index];
  *p = {};
  strcpy(p->name, gpu.name), p->uuid.bytes[0] = 0xa0 + gpu.number, p->pciBusID = gpu.number + 1;
  p->totalGlobalMem = gpu.capacity, p->major = gpu.major, p->minor = gpu.minor, p->multiProcessorCount = gpu.processors;
  p->warpSize = 32, p->maxThreadsPerBlock = p->maxThreadsDim[0] = p->maxThreadsDim[1] = 1024, p->maxThreadsDim[2] = 64;
  p->maxGridSize[0] = INT32_MAX, p->maxGridSize[1] = p->maxGridSize[2] = 65535, p->maxBlocksPerMultiProcessor = 16;
  p->maxThreadsPerMultiProcessor = gpu.major < 8 ? 1024 : 1536, p->regsPerBlock = p->regsPerMultiprocessor = 65536;
  p->sharedMemPerBlock = 48 << 10, p->sharedMemPerBlockOptin = 99 << 10, p->sharedMemPerMultiprocessor = 100 << 10;
  p->l2CacheSize = 4 << 20, p->memoryBusWidth = 256, p->unifiedAddressing = p->canMapHostMemory = p->hostRegisterSupported = 1;
  return cudaSuccess;
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr which, int index) {
  cudaDeviceProp p;
  TRY(cudaGetDeviceProperties(&p, index));
  *value = std::map<int, size_t>{
      {cudaDevAttrMultiProcessorCount, p.multiProcessorCount}, {cudaDevAttrComputeCapabilityMajor, p.major},
      {cudaDevAttrComputeCapabilityMinor, p.minor}, {cudaDevAttrMaxGridDimX, INT32_MAX}, {cudaDevAttrWarpSize, 32},
      {cudaDevAttrMaxThreadsPerBlock, 1024}, {cudaDevAttrMaxThreadsPerMultiProcessor, p.maxThreadsPerMultiProcessor},
      {cudaDevAttrMaxSharedMemoryPerBlock, p.sharedMemPerBlock}, {cudaDevAttrMaxSharedMemoryPerBlockOptin, p.sharedMemPerBlockOptin},
      {cudaDevAttrMaxSharedMemoryPerMultiprocessor, p.sharedMemPerMultiprocessor}, {cudaDevAttrClockRate, 1000000}}[which];
  return cudaSuccess;
}

// Memory.
cudaError_t cudaMemGetInfo(size_t* spare, size_t* total) { TRY(context()); *total = here()->capacity, *spare = *total - here()->used; return cudaSuccess; }
cudaError_t cudaMalloc(void** address, size_t size) {
  TRY(context());
  size += -size % (2 << 20);
  Lock held(S.lock);
  REQUIRE(here()->used + size <= here()->capacity && !mprotect(S.next + SPACE, size, PROT_READ | PROT_WRITE), cudaErrorMemoryAllocation);
  S.blocks[S.next] = {size, here()}, *address = S.next, S.next += size, here()->used += size;
  return cudaSuccess;
}
cudaError_t cudaFree(void* address) {
  TRY(context());
  if (!address) return cudaSuccess;
  auto [start, block] = block_in(address);
  REQUIRE(start == address && block.gpu, cudaErrorInvalidValue);
  forget(address), madvise(host_view(address), block.size, MADV_DONTNEED), mprotect(host_view(address), block.size, PROT_NONE);
  Lock held(S.lock);
  return block.gpu->used -= block.size, cudaSuccess;
}
cudaError_t cudaHostAlloc(void** address, size_t size, unsigned) { TRY(context()); return remember(*address = valloc(size), {size}); }
cudaError_t cudaFreeHost(void* address) { TRY(context()); return forget(address), free(address), cudaSuccess; }
cudaError_t cudaHostRegister(void* address, size_t size, unsigned) {
  TRY(context());
  REQUIRE(address && size && !getenv("STANDIN_NO_REGISTER"), cudaErrorInvalidValue);
  REQUIRE(!block_in(address, size).first, cudaErrorHostMemoryAlreadyRegistered);
  return remember(address, {size, nullptr, true});
}
cudaError_t cudaHostUnregister(void* address) {
  TRY(context());
  auto [start, block] = block_in(address);
  REQUIRE(start == address && block.is_registered, cudaErrorHostMemoryNotRegistered);
  return forget(address), cudaSuccess;
}
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* about, const void* address) {
  TRY(started());
  auto [start, block] = block_in(address);
  *about = {!start ? cudaMemoryTypeUnregistered : block.gpu ? cudaMemoryTypeDevice : cudaMemoryTypeHost, 0, (void*)address, (void*)address};
  while (block.gpu && S.visible[about->device] != block.gpu) about->device++;
  return cudaSuccess;
}
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind, cudaStream_t handle) {
  static double lag = atof(setting("STANDIN_COPY_MS", "0")) / 1000;
  TRY(context());
  auto [target_start, target] = block_in(to);
  auto [source_start, source] = block_in(from);
  REQUIRE(!target_start || (char*)to + size <= target_start + target.size, cudaErrorInvalidValue);
  REQUIRE(!source_start || (char*)from + size <= source_start + source.size, cudaErrorInvalidValue);
  if (!target.gpu) S.to_host += size; else if (!source.gpu) S.to_device += size;
  if (rehearsing && !target.gpu) S.waits++, throw NeedsValues();
  if (rehearsing) return cudaSuccess;
  Stream* stream = stream_of(handle);
  if (!source_start) return stream->push([=, staged = std::string((char*)from, size)] { memcpy(host_view(to), staged.data(), size); }), cudaSuccess;
  bool lags = target_start && !(target.gpu && source.gpu);
  auto position = stream->push([=] { nap(lags * lag), memmove(host_view(to), host_view(from), size); });
  if (!target_start) stream->reach(position);  // a copy to pageable memory blocks
  return health();
}
cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) { TRY(cudaMemcpyAsync(to, from, size, kind, 0)); return cudaStreamSynchronize(0); }
cudaError_t cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t size, cudaStream_t stream) { return cudaMemcpyAsync(to, from, size, cudaMemcpyDefault, stream); }
cudaError_t cudaMemsetAsync(void* to, int value, size_t size, cudaStream_t stream) {
  TRY(context());
  if (!rehearsing) enqueue(stream, [=] { memset(host_view(to), value, size); });
  return S.launches++, cudaSuccess;
}
cudaError_t cudaMemset(void* to, int value, size_t size) { return cudaMemsetAsync(to, value, size, 0); }

// Streams and events.
cudaError_t cudaDeviceSynchronize() { TRY(context()); return S.waits++, drain(here()), health(); }
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) { return *least = 0, *greatest = -5, context(); }
cudaError_t cudaStreamCreate(cudaStream_t* stream) { TRY(context()); return *stream = (cudaStream_t)new_stream(here()), cudaSuccess; }
cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned) { return cudaStreamCreate(stream); }
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) { return cudaStreamCreate(stream); }
cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }
cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) { return *priority = 0, cudaSuccess; }
cudaError_t cudaStreamSynchronize(cudaStream_t stream) { TRY(context()); return wait_for(stream_of(stream), stream_of(stream)->given); }
cudaError_t cudaStreamQuery(cudaStream_t stream) { TRY(context()); return stream_of(stream)->done < stream_of(stream)->given ? cudaErrorNotReady : cudaSuccess; }
cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t call, void* data) { return enqueue(stream, [=] { call(data); }), cudaSuccess; }
cudaError_t cudaStreamBeginCapture(cudaStream_t, cudaStreamCaptureMode) { return fail_kernel("GAP: CUDA graphs"), fail(cudaErrorNotSupported); }
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) { return *status = cudaStreamCaptureStatusNone, started(); }
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) { return cudaStreamIsCapturing(stream, status); }
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) { TRY(context()); return *event = (cudaEvent_t) new Event{here(), flags, here()->usual}, cudaSuccess; }
cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }
cudaError_t cudaEventDestroy(cudaEvent_t event) { return delete (Event*)event, started(); }
cudaError_t cudaEventRecord(cudaEvent_t handle, cudaStream_t stream) {
  TRY(context());
  Event& event = *(Event*)handle;
  REQUIRE(event.gpu == stream_of(stream)->gpu, cudaErrorInvalidResourceHandle);
  event.stream = stream_of(stream), event.position = event.stream->given;
  if (event.flags & cudaEventDisableTiming) return cudaSuccess;
  event.time = std::make_shared<double>(now());
  if (event.stream->done < event.position) event.position = event.stream->push([time = event.time] { *time = now(); });
  return cudaSuccess;
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) { return cudaEventRecord(event, stream); }
cudaError_t cudaEventQuery(cudaEvent_t handle) { TRY(started()); auto* event = (Event*)handle; return event->stream->done < event->position ? cudaErrorNotReady : health(); }
cudaError_t cudaEventSynchronize(cudaEvent_t handle) { TRY(started()); return wait_for(((Event*)handle)->stream, ((Event*)handle)->position); }
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t handle, unsigned) {
  TRY(context());
  return enqueue(stream, [event = *(Event*)handle] { event.stream->reach(event.position); }), cudaSuccess;
}
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t first, cudaEvent_t second) {
  Event &a = *(Event*)first, &b = *(Event*)second;
  REQUIRE(a.time && b.time && a.gpu == b.gpu, cudaErrorInvalidResourceHandle);
  TRY(cudaEventQuery(first) ?: cudaEventQuery(second));
  return *milliseconds = 1000 * (*b.time - *a.time), cudaSuccess;
}

// Kernels. A launch is only counted, and kernels.cpp computes the values.
void** __cudaRegisterFatBinary(void*) { static void* handle; return S.libraries++, &handle; }
void __cudaRegisterFunction(void**, const char* address, char*, const char* name) { S.kernels.emplace_back(address, name); }
unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared, void* stream) { return configuration = {grid, block, shared, stream}, 0; }
int __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared, void** stream) {
  return *grid = configuration.grid, *block = configuration.block, *shared = configuration.shared, *stream = configuration.stream, 0;
}
int __cudaGetKernel(const void** kernel, const void* address) { return *kernel = address, 0; }
cudaError_t cudaLaunchKernel(const void* kernel, dim3 grid, dim3, void** arguments, size_t, cudaStream_t stream) {
  REQUIRE(grid.x && grid.y - 1 < 65535 && grid.z - 1 < 65535, cudaErrorInvalidConfiguration);
  return launch(kernel, arguments, stream);
}
cudaError_t __cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) __attribute__((alias("cudaLaunchKernel")));
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* how, const void* kernel, void** arguments) { return launch(kernel, arguments, how->stream); }
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int, size_t, unsigned) { return *blocks = 2, cudaSuccess; }
cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* about, const void*) {
  *about = {}, about->maxThreadsPerBlock = 1024, about->numRegs = 32;
  return about->ptxVersion = about->binaryVersion = here()->major < 8 ? 75 : 86, cudaSuccess;
}

// The driver and NVML.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long, cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name) ?: (void*)+[] { return int(cudaErrorNotSupported); };
  if (result) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}
int cuInit(unsigned) { return started(); }
int cuDeviceGet(int* device, int index) { return *device = index, 0; }
int cuDeviceGetAttribute(int* value, cudaDeviceAttr which, int index) { return cudaDeviceGetAttribute(value, which, index); }
int cuCtxGetCurrent(void** handle) { return *handle = here(), 0; }
int cuDevicePrimaryCtxGetState(int index, unsigned* flags, int* is_active) { IS_DEVICE(index); return *flags = 0, *is_active = S.visible[index]->has_context, 0; }
int cuGetErrorString(int error, const char** text) { return *text = cudaGetErrorString(cudaError_t(error)), 0; }
int nvmlDeviceGetCount_v2(unsigned* count) { return *count = gpus().size(), 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, void** gpu) { return index < gpus().size() ? *gpu = &gpus()[index], 0 : 2; }
int nvmlDeviceGetUUID(void* gpu, char* text, unsigned size) { return snprintf(text, size, "%s", uuid(*(Gpu*)gpu).c_str()), 0; }
int nvmlDeviceGetName(void* gpu, char* text, unsigned size) { return snprintf(text, size, "%s", ((Gpu*)gpu)->name), 0; }
int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count, void*) { return *count = 0, 0; }

}  // extern "C"
