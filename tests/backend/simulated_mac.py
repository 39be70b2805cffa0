"""The simulated accelerator under the limits of Apple's GPUs, on a system that calls itself macOS.

Like "mps", the device has no backend in torch.distributed or Accelerate. It refuses float64, and
has no pinned memory, streams or DLPack. torch's MPS code crashes when two threads use it at once,
so no thread of thinwire's may use this device. Lightning takes it for its MPSAccelerator. The
process can't read /proc or /sys, and can't fork. Call it only in a process made for the test.
"""

import sys
import threading

import simulated_accelerator
import torch
from torch.utils._pytree import tree_leaves

from thinwire._base.importing import when_imported
from thinwire.wire import backend_choice


def simulate_mac():
    gpu = simulated_accelerator.simulate_accelerator()
    gpu.violations = []
    _limit_device(gpu)
    _limit_system(gpu)
    torch.serialization.register_package(
        0,
        lambda storage: str(gpu.device) if storage.device == gpu.device else None,
        lambda storage, tag: gpu.adopt(storage) if tag.startswith(gpu.device.type) else None,
    )
    # Accelerate asks torch.mps for these, and torch.accelerator where it doesn't know the device.
    torch.accelerator.empty_cache = lambda: None
    torch.accelerator.random.get_rng_state = torch.get_device_module(gpu.device).get_rng_state
    torch.Tensor.is_mps = property(lambda x: x.device == gpu.device)
    backend_choice.system_name = lambda: "macOS"
    for package in ("lightning.pytorch", "lightning.fabric"):
        when_imported(f"{package}.accelerators.mps", lambda module: _as_mps(module, gpu))
    return gpu


def _limit_device(gpu):
    check = simulated_accelerator._check

    def limited(operation, values):
        if threading.current_thread().name.startswith("thinwire"):
            gpu.violations.append(f"{operation} in the thread {threading.current_thread().name}")
        on_device = [x.dtype for x in values if torch.is_tensor(x) and x.device == gpu.device]
        wanted = [x for x in tree_leaves(values) if isinstance(x, torch.dtype)]
        if torch.float64 in on_device + wanted:
            raise TypeError(f"{operation}: the MPS framework doesn't support float64")
        check(operation, values)

    simulated_accelerator._check = limited


def _limit_system(gpu):
    def audit(event, args):
        if event in ("open", "os.listdir") and str(args[0]).startswith(("/proc", "/sys")):
            caller = sys._getframe(1).f_globals.get("__name__", "")
            if not caller.startswith("psutil"):  # which has its own code for macOS
                raise FileNotFoundError(2, "No such file or directory", str(args[0]))
        if event == "os.fork":
            gpu.violations.append("fork")

    sys.addaudithook(audit)


def _as_mps(module, gpu):
    accelerator = module.MPSAccelerator
    accelerator.is_available = staticmethod(lambda: True)
    accelerator.get_parallel_devices = staticmethod(lambda _: [gpu.device])
    accelerator.setup_device = lambda *_: None
