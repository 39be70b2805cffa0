"""The doctor says of GPUs what the meter will find."""

import sys

from thinwire.planner.measure import host


def state(monkeypatch, tmp_path):
    monkeypatch.setattr(host.ctypes, "CDLL", lambda name: None)
    found = host.meter_states("", tmp_path)[1]
    return found.readable, found.detail


def test_a_card_without_an_energy_counter_is_readable_by_its_power(nvml, monkeypatch, tmp_path):
    nvml.write(fails={"nvmlDeviceGetTotalEnergyConsumption": nvml.NVML_ERROR_NOT_SUPPORTED})
    assert state(monkeypatch, tmp_path) == (True, "1 device")


def test_a_driver_without_the_package_is_not_readable(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "pynvml", None)
    readable, detail = state(monkeypatch, tmp_path)
    assert not readable
    assert "pip install nvidia-ml-py" in detail


def test_a_lost_gpu_is_named_beside_the_readable_one(nvml, monkeypatch, tmp_path):
    lost = {"uuid": "GPU-1", "fails": {"nvmlDeviceGetUUID": nvml.NVML_ERROR_GPU_IS_LOST}}
    nvml.write_all([nvml.CARD, nvml.CARD | lost])
    assert state(monkeypatch, tmp_path) == (True, "1 device; gpu1: nvmlDeviceGetUUID: Failed")
