// How kernels.cpp asks for the values of an operator that has no kernel for the CPU.
#pragma once

#include <ATen/ATen.h>
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/dispatch/Dispatcher.h>

namespace standin {

using at::Tensor, c10::IValue, c10::Stack;

// One call of an operator. All of its tensors are on the CPU.
struct Call {
  const c10::FunctionSchema& schema;
  Stack& arguments;
  const Stack& outputs;  // as torch's CUDA code has allocated them
  int64_t seed;          // follows the GPU's generator, if the operator draws random numbers

  // The arguments, by their names in torch's native_functions.yaml.
  IValue& operator[](const char* name) const {
    return arguments[schema.argumentIndexWithName(name).value()];
  }
  Tensor tensor(const char* name) const {
    return (*this)[name].isNone() ? Tensor() : (*this)[name].toTensor();
  }
  std::vector<int64_t> ints(const char* name) const { return (*this)[name].toIntVector(); }
};

// Returns the values of the first outputs, in any shape and type. It may write the others itself.
using Formula = Stack (*)(const Call&);

// Null where the CPU's kernel serves.
Formula formula_for(const c10::FunctionSchema& schema);

}  // namespace standin
