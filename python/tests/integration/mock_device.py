"""Trains on a mock accelerator, to find code that mixes devices or reads device memory through NumPy.

usage: mock_device.py DEVICE OUT [STAGES]

The device `mock` computes on the CPU, so it must give the CPU's results. It has no streams, pinned memory or
collectives, and says nothing about real GPUs. Registering it affects the whole process, so this is a script.
"""

import sys
from pathlib import Path

import torch
from dunlin import spot
from torch import nn
from torch.utils._python_dispatch import return_and_correct_aliasing
from torch.utils._pytree import tree_any, tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend
from torch.utils.data import TensorDataset

CPU = torch.device("cpu")


class DeviceTensor(torch.Tensor):
    """A tensor that claims to be on the mock device, and keeps its values in the CPU tensor `host`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, host):
        """Wraps a CPU tensor."""
        layout = {"strides": host.stride(), "storage_offset": host.storage_offset(), "dtype": host.dtype}
        tensor = cls._make_wrapper_subclass(cls, host.shape, device="mock:0", **layout)
        tensor.host = host
        return tensor

    def _replace_data(self, other):
        if not isinstance(other, DeviceTensor):
            raise RuntimeError("a CPU tensor was assigned to the data of a device tensor")
        torch.Tensor.data.__set__(self, other)
        self.host = other.host

    data = property(lambda self: DeviceTensor(self.host), _replace_data)

    @classmethod
    def __torch_dispatch__(cls, operator, _types, args=(), kwargs=None):
        kwargs = kwargs or {}
        has_cpu_operand = tree_any(lambda value: type(value) is torch.Tensor and value.ndim > 0, (args, kwargs))
        if has_cpu_operand and operator is not torch.ops.aten.copy_.default:
            raise RuntimeError(f"{operator} got tensors on the CPU and on the device")
        host_args, host_kwargs = tree_map_only(DeviceTensor, lambda tensor: tensor.host, (args, kwargs))
        result = operator(*host_args, **{name: CPU if name == "device" else host_kwargs[name] for name in kwargs})
        if kwargs.get("device") == CPU:
            return result
        return return_and_correct_aliasing(operator, args, kwargs, tree_map_only(torch.Tensor, DeviceTensor, result))


def allocate(size, stride=None, dtype=None, **_):
    host = torch.empty(size, dtype=dtype)
    return DeviceTensor(host if stride is None else host.as_strided(size, stride))


def train(device, out, stages):
    torch.manual_seed(0)
    dataset = TensorDataset(torch.randn(24, 5), torch.randint(3, (24,)))
    shared = nn.Linear(6, 6)
    model = nn.Sequential(nn.Linear(5, 6), shared, nn.BatchNorm1d(6), nn.Tanh(), shared, nn.Linear(6, 3)).to(device)
    settings = {"global_batch": 8, "micro_batches": 2, "clip": 0.5, "stages": stages, "leader_copy": False}
    # Both devices must round alike, because Adam amplifies the noise in the gradient of a bias before a batch norm.
    optimizer = spot.AdamW(lr=0.1, fused=False)
    result = spot.train(model, nn.CrossEntropyLoss(), dataset, optimizer=optimizer, out=out, **settings)
    assert {parameter.device.type for parameter in model.parameters()} == {device}
    return [result.losses, {name: value.cpu() for name, value in model.state_dict().items()}]


if __name__ == "__main__":
    _setup_privateuseone_for_python_backend("mock")
    kernels = torch.library.Library("aten", "IMPL")
    for name in ("empty.memory_format", "empty_strided"):
        kernels.impl(name, allocate, "PrivateUse1")
    run = Path(sys.argv[2])
    torch.save(train(sys.argv[1], run, int(sys.argv[3]) if sys.argv[3:] else None), run / "result.pt")
