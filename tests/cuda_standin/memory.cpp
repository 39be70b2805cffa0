// A GPU's memory, pinned memory, and copies.
//
// Two ranges of addresses lie side by side. cudaMalloc hands out those of the first, which nobody
// may read. The bytes are at the same offset in the second. No address is handed out twice, and a
// page costs main memory only once it is written.
#include <sys/mman.h>

#include <cstring>
#include <map>

#include "runtime.h"

using namespace standin;

namespace {

constexpr size_t RANGE = 1ull << 42;
constexpr size_t GPU_PAGE = 2 << 20;

enum class Kind { pageable, pinned, registered, device };

struct Block {
  Kind kind = Kind::pageable;
  char* start = nullptr;
  size_t size = 0;
  Gpu* gpu = nullptr;

  bool is_pageable() const { return kind == Kind::pageable; }
  bool has_room(const void* address, size_t bytes) const {
    return is_pageable() || (char*)address + bytes <= start + size;
  }
};

std::mutex mutex;
auto& blocks = *new std::map<char*, Block>;
char* first_address;
char* next_address;

// A block that overlaps these bytes. Memory that CUDA doesn't know is pageable.
Block block_at(const void* address, size_t size = 1) {
  Lock lock(mutex);
  auto after = blocks.lower_bound((char*)address + size);
  if (after == blocks.begin()) return {};
  Block block = std::prev(after)->second;
  return block.start + block.size > address ? block : Block{};
}

void remember(Block block) {
  Lock lock(mutex);
  blocks[block.start] = block;
}

// CUDA waits for all queued work before it frees anything.
void forget(Block block) {
  counts.waits++;
  finish_all_streams();
  Lock lock(mutex);
  blocks.erase(block.start);
  if (block.gpu) block.gpu->used -= block.size;
}

}  // namespace

void standin::reserve_addresses() {
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  next_address = first_address = (char*)mmap(nullptr, 2 * RANGE, PROT_NONE, flags, -1, 0);
  madvise(first_address, 2 * RANGE, MADV_DONTFORK);
}

char* standin::host_view(const void* address) {
  bool is_on_gpu = size_t((char*)address - first_address) < RANGE;
  return (char*)address + (is_on_gpu ? RANGE : 0);
}

extern "C" {

cudaError_t cudaMemGetInfo(size_t* spare, size_t* total) {
  TRY(open_context());
  *total = current_gpu()->capacity;
  *spare = *total - current_gpu()->used;
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** address, size_t size) {
  TRY(open_context());
  TRY(refuse_in_capture());
  size = (size + GPU_PAGE - 1) / GPU_PAGE * GPU_PAGE;
  Gpu* gpu = current_gpu();
  Lock lock(mutex);
  REQUIRE(gpu->used + size <= gpu->capacity, cudaErrorMemoryAllocation);
  bool is_mapped = mprotect(host_view(next_address), size, PROT_READ | PROT_WRITE) == 0;
  REQUIRE(is_mapped, cudaErrorMemoryAllocation);
  blocks[next_address] = {Kind::device, next_address, size, gpu};
  *address = next_address;
  next_address += size;
  gpu->used += size;
  return cudaSuccess;
}

cudaError_t cudaFree(void* address) {
  TRY(open_context());
  TRY(refuse_in_capture());
  if (!address) return cudaSuccess;
  Block block = block_at(address);
  REQUIRE(block.start == address && block.gpu, cudaErrorInvalidValue);
  forget(block);
  madvise(host_view(address), block.size, MADV_DONTNEED);
  mprotect(host_view(address), block.size, PROT_NONE);
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** address, size_t size, unsigned) {
  TRY(open_context());
  TRY(refuse_in_capture());
  *address = valloc(size);
  REQUIRE(*address, cudaErrorMemoryAllocation);
  remember({Kind::pinned, (char*)*address, size});
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void* address) {
  TRY(open_context());
  TRY(refuse_in_capture());
  forget(block_at(address));
  free(address);
  return cudaSuccess;
}

cudaError_t cudaHostRegister(void* address, size_t size, unsigned) {
  TRY(open_context());
  REQUIRE(address && size && !getenv("STANDIN_NO_REGISTER"), cudaErrorInvalidValue);
  REQUIRE(block_at(address, size).is_pageable(), cudaErrorHostMemoryAlreadyRegistered);
  remember({Kind::registered, (char*)address, size});
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* address) {
  TRY(open_context());
  Block block = block_at(address);
  REQUIRE(block.start == address && block.kind == Kind::registered,
          cudaErrorHostMemoryNotRegistered);
  forget(block);
  return cudaSuccess;
}

// No other process can open the handle. It begins with the allocation's address, for a test to read.
cudaError_t cudaIpcGetMemHandle(cudaIpcMemHandle_t* handle, void* address) {
  Block block = block_at(address);
  REQUIRE(block.start == address && block.gpu, cudaErrorInvalidValue);
  *handle = {};
  memcpy(handle->reserved, &address, sizeof address);
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  TRY(start_cuda());
  Block block = block_at(address);
  *attributes = {};
  attributes->devicePointer = attributes->hostPointer = (void*)address;
  attributes->type = block.is_pageable() ? cudaMemoryTypeUnregistered : cudaMemoryTypeHost;
  if (block.gpu) {
    attributes->type = cudaMemoryTypeDevice;
    attributes->device = block.gpu->index;
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind,
                            cudaStream_t stream) {
  TRY(open_context());
  Block target = block_at(to);
  Block source = block_at(from);
  REQUIRE(target.has_room(to, size) && source.has_room(from, size), cudaErrorInvalidValue);
  if (!target.gpu) counts.bytes_to_host += size;
  if (target.gpu && !source.gpu) counts.bytes_to_gpu += size;

  if (is_rehearsing) {
    if (target.gpu) return cudaSuccess;
    counts.waits++;
    throw NeedsValues();
  }
  if (source.is_pageable()) {  // the driver reads such memory before the call returns
    enqueue(stream, [=, staged = std::string((char*)from, size)] {
      memcpy(host_view(to), staged.data(), size);
    });
    return cudaSuccess;
  }
  static double pinned_delay = atof(setting("STANDIN_COPY_MS", "0")) / 1000;
  bool is_pinned = !target.is_pageable() && !(target.gpu && source.gpu);
  enqueue(stream, [=] {
    if (is_pinned) sleep_for(pinned_delay);
    memmove(host_view(to), host_view(from), size);
  });
  if (target.is_pageable()) finish_stream(stream);
  return kernel_error();
}

cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
  TRY(cudaMemcpyAsync(to, from, size, kind, nullptr));
  return cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t size,
                                cudaStream_t stream) {
  return cudaMemcpyAsync(to, from, size, cudaMemcpyDefault, stream);
}

cudaError_t cudaMemsetAsync(void* to, int value, size_t size, cudaStream_t stream) {
  TRY(open_context());
  if (!is_rehearsing) enqueue(stream, [=] { memset(host_view(to), value, size); });
  counts.launches++;
  return cudaSuccess;
}

cudaError_t cudaMemset(void* to, int value, size_t size) {
  return cudaMemsetAsync(to, value, size, nullptr);
}

}  // extern "C"
