// Streams and events. A stream is a queue with a thread, and an event is a position in a queue.
#include <signal.h>

#include <condition_variable>
#include <deque>
#include <thread>
#include <vector>

#include "runtime.h"

using namespace standin;

// On a stream's thread, the GPU of that stream.
static thread_local Gpu* served_gpu;

class standin::Stream {
 public:
  Gpu* const gpu;

  explicit Stream(Gpu* gpu) : gpu(gpu) {}

  // The position behind all work that has been queued so far.
  uint64_t end() const { return num_queued_; }
  bool has_reached(uint64_t position) const { return num_done_ >= position; }

  // Returns the position behind this work. Blocks while the queue is full, as a real launch does.
  uint64_t push(std::function<void()> work) {
    if (end() >= CAPACITY && !has_reached(end() - CAPACITY + 1))
      wait_until(end() - CAPACITY + REFILL);
    Lock lock(mutex_);
    // torch makes its streams by the dozen, and uses few of them.
    if (num_queued_ == 0) std::thread(&Stream::serve, this).detach();
    queue_.push_back(std::move(work));
    has_work_.notify_one();
    return ++num_queued_;
  }

  void wait_until(uint64_t position) {
    Lock lock(mutex_);
    while (!has_reached(position)) {
      earliest_awaited_ = std::min(earliest_awaited_, position);
      has_advanced_.wait(lock);
    }
  }

  void finish() { wait_until(end()); }

 private:
  static constexpr uint64_t CAPACITY = 1024;
  static constexpr uint64_t REFILL = 4;  // so a full queue doesn't wake the host for each kernel
  static constexpr uint64_t NEVER = UINT64_MAX;

  void serve() {
    sigset_t signals;  // Ctrl-C and the like must reach Python's threads
    sigfillset(&signals);
    sigdelset(&signals, SIGSEGV);
    pthread_sigmask(SIG_BLOCK, &signals, nullptr);
    served_gpu = gpu;
    while (true) {
      if (auto work = next_work(); !has_failed()) work();
      Lock lock(mutex_);
      if (++num_done_ >= earliest_awaited_) {
        earliest_awaited_ = NEVER;
        has_advanced_.notify_all();
      }
    }
  }

  std::function<void()> next_work() {
    Lock lock(mutex_);
    has_work_.wait(lock, [&] { return !queue_.empty(); });
    auto work = std::move(queue_.front());
    queue_.pop_front();
    return work;
  }

  std::mutex mutex_;
  std::condition_variable has_work_, has_advanced_;
  std::deque<std::function<void()>> queue_;
  std::atomic<uint64_t> num_queued_ = 0, num_done_ = 0;
  uint64_t earliest_awaited_ = NEVER;
};

// What a cudaEvent_t points to.
struct CUevent_st {
  bool is_timed;
  Stream* stream;
  uint64_t position = 0;
  std::shared_ptr<double> time;  // the stream may write it after the event is destroyed
  cudaGraph_t graph = nullptr;   // that was being captured where the event was last recorded
};

namespace {

std::mutex mutex;
auto& streams = *new std::vector<Stream*>;

std::vector<Stream*> all_streams() {
  Lock lock(mutex);
  return streams;
}

double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

}  // namespace

namespace standin {

Stream* new_stream(Gpu* gpu) {
  Lock lock(mutex);
  return streams.emplace_back(new Stream(gpu));
}

Stream* stream_of(void* handle) {
  bool is_default = !handle || handle == cudaStreamLegacy || handle == cudaStreamPerThread;
  return is_default ? current_gpu()->default_stream : (Stream*)handle;
}

void enqueue(void* handle, std::function<void()> work) {
  Stream* stream = stream_of(handle);
  if (cudaGraph_t graph = capture_on(stream)) return add_to_graph(graph, std::move(work));
  stream->push(std::move(work));
}

void finish_stream(void* stream) { stream_of(stream)->finish(); }

void finish_all_streams() {
  for (Stream* stream : all_streams()) stream->finish();
}

void sleep_for(double seconds) {
  std::this_thread::sleep_for(std::chrono::duration<double>(seconds));
}

void slow_down(double seconds) {
  // A sleep of less than a millisecond would overshoot, so small kernels add up first.
  thread_local double owed;
  owed += seconds * (served_gpu->slowness - 1);
  if (owed < 1e-3) return;
  double before = now();
  sleep_for(owed);
  owed -= now() - before;
}

}  // namespace standin

extern "C" {

cudaError_t cudaDeviceSynchronize() {
  TRY(open_context());
  counts.waits++;
  for (Stream* stream : all_streams()) {
    if (stream->gpu != current_gpu()) continue;
    TRY(spoil(capture_on(stream)));
    stream->finish();
  }
  return kernel_error();
}

// Streams. None waits for the default stream by itself, which is how torch makes them.

cudaError_t cudaStreamCreate(cudaStream_t* stream) {
  TRY(open_context());
  *stream = (cudaStream_t)new_stream(current_gpu());
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned) {
  return cudaStreamCreate(stream);
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  return cudaStreamCreate(stream);
}

cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return open_context();
}

cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) {
  *priority = 0;
  return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  TRY(open_context());
  TRY(spoil(capture_on(stream_of(stream))));
  TRY(refuse_in_capture());
  counts.waits++;
  finish_stream(stream);
  return kernel_error();
}

cudaError_t cudaStreamQuery(cudaStream_t handle) {
  TRY(open_context());
  TRY(refuse_in_capture());
  Stream* stream = stream_of(handle);
  return stream->has_reached(stream->end()) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  TRY(open_context());
  if (event->graph) {  // a graph's work runs in the order of its capture, so it needs no wait
    join_capture(event->graph, stream_of(stream));
    return cudaSuccess;
  }
  enqueue(stream, [recorded = *event] { recorded.stream->wait_until(recorded.position); });
  return cudaSuccess;
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* argument) {
  TRY(open_context());
  enqueue(stream, [=] { function(argument); });
  return cudaSuccess;
}

// Events.

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  TRY(open_context());
  *event = new CUevent_st{!(flags & cudaEventDisableTiming), current_gpu()->default_stream};
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return start_cuda();
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t handle) {
  TRY(open_context());
  Stream* stream = stream_of(handle);
  REQUIRE(event->stream->gpu == stream->gpu, cudaErrorInvalidResourceHandle);
  event->stream = stream;
  event->position = stream->end();
  event->graph = capture_on(stream);
  if (!event->is_timed || event->graph) return cudaSuccess;
  event->time = std::make_shared<double>(now());
  if (!stream->has_reached(event->position)) {
    event->position = stream->push([time = event->time] { *time = now(); });
  }
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  TRY(start_cuda());
  TRY(spoil(event->graph));
  TRY(refuse_in_capture());
  return event->stream->has_reached(event->position) ? kernel_error() : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  TRY(start_cuda());
  TRY(spoil(event->graph));
  TRY(refuse_in_capture());
  counts.waits++;
  event->stream->wait_until(event->position);
  return kernel_error();
}

cudaError_t cudaIpcGetEventHandle(cudaIpcEventHandle_t*, cudaEvent_t) { return cudaSuccess; }

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  REQUIRE(start->time && end->time, cudaErrorInvalidResourceHandle);
  REQUIRE(start->stream->gpu == end->stream->gpu, cudaErrorInvalidResourceHandle);
  TRY(cudaEventQuery(start));
  TRY(cudaEventQuery(end));
  *milliseconds = 1000 * (*end->time - *start->time);
  return cudaSuccess;
}

}  // extern "C"
