"""Detects workers whose parameters differ from the leader's or, if it has no copy, from each other's."""

import platform
import re
import subprocess
import sys
from pathlib import Path

import torch
from torch import Tensor

from .._module_buffers import buffers_of
from .codec import Bytes, flat_bytes, pack, unpack
from .devices import is_half
from .model import Model

#: The number of values per tensor that are compared within a tolerance, since rounding may differ between hosts.
_SAMPLED_VALUES = 32
#: The relative difference allowed in those values, for 32-bit and for 16-bit parameters.
_MAX_DRIFT, _MAX_HALF_DRIFT = 1e-3, 3e-2


def platform_of(device: torch.device) -> str:
    """Describes what determines rounding in this process."""
    hardware = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    vector_unit = re.findall(r"CPU capability.*", torch.__config__.show())
    return f"{torch.__version__} {platform.machine()} {_cpu_model()} {vector_unit} {hardware} {torch.get_num_threads()}"


def _cpu_model() -> list[str]:
    """Returns the line that names the CPU model, or an empty list if it is unknown."""
    if sys.platform == "darwin":
        command = ["/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string"]
        return subprocess.run(command, capture_output=True, text=True, timeout=10, check=False).stdout.splitlines()[:1]
    cpuinfo = Path("/proc/cpuinfo")
    return re.findall(r"^(?:model name|CPU part).*", cpuinfo.read_text(), re.MULTILINE)[:1] if cpuinfo.exists() else []


class Checksums:
    """Per-layer checksums. With `exact`, replicas on the same platform must be bitwise identical."""

    def __init__(self, model: Model, exact: bool, has_copy: bool = True) -> None:
        self._model, self._exact, self._platform = model, exact, platform_of(model.device)
        self._has_copy = has_copy
        self._cache: dict[int, tuple[int, Tensor]] = {}
        #: Without a copy: the platform and checksum of the first replica that reported each layer.
        self._first_reports: dict[int, tuple[str, tuple[int, Tensor]]] = {}

    def invalidate(self) -> None:
        """Forgets the checksums of the previous step."""
        self._cache.clear()
        self._first_reports.clear()

    def precompute(self) -> None:
        """Computes the checksums of all layers, so that `compare` does not delay the end of the step."""
        for index in range(len(self._model)):
            self._layer_checksum(index)

    def encode(self, first: int, last: int) -> Bytes:
        """Returns the checksums of a range of layers."""
        return pack([self._platform, {index: self._layer_checksum(index) for index in range(first, last)}])

    def compare(self, encoded: Bytes) -> str | None:
        """Describes the first layer in which another replica differs from this one."""
        remote_platform, layers = unpack(encoded)
        for index, (remote_sum, remote_values) in layers.items():
            local_platform, (local_sum, local_values) = (
                (self._platform, self._layer_checksum(index))
                if self._has_copy
                else self._first_reports.setdefault(index, (remote_platform, (remote_sum, remote_values)))
            )
            has_other_bits = self._exact and remote_platform == local_platform and remote_sum != local_sum
            if has_other_bits or self._has_drifted(index, local_values, remote_values):
                reference = "the leader's" if self._has_copy else "another worker's"
                return (
                    f"its copy of {self._model.label(index)} has diverged from {reference}. Use the same schedule and "
                    "optimizer on every host, and do not modify parameters outside the optimizer"
                )
        return None

    def _has_drifted(self, index: int, local: Tensor, remote: Tensor) -> bool:
        if local.equal(remote):
            return False
        limit = (_MAX_HALF_DRIFT if any(map(is_half, self._model.parameters[index])) else _MAX_DRIFT) * local.norm()
        return local.shape != remote.shape or bool((local - remote).norm() > limit)

    def _layer_checksum(self, index: int) -> tuple[int, Tensor]:
        if index not in self._cache:
            layer, parameters = self._model.layers[index], self._model.owned_parameters(index).values()
            total, values = 0, [torch.zeros(0)]
            dense_buffers = (buffer for buffer in buffers_of(layer) if buffer.tensor.layout == torch.strided)
            for tensor in [*parameters, *(buffer.tensor for buffer in dense_buffers if buffer.is_persistent)]:
                total = (31 * total + _integer_sum(tensor)) % 2**64
            for parameter in self._model.optimized(index):
                values.append(parameter.detach().flatten()[:: parameter.numel() // _SAMPLED_VALUES + 1].float().cpu())
            self._cache[index] = total, torch.cat(values).nan_to_num().double()
        return self._cache[index]


def _integer_sum(tensor: Tensor) -> int:
    """Returns the wrapping sum of a tensor's elements as integers. Unlike a hash, it needs no copy to the host."""
    dtype = {1: torch.uint8, 2: torch.int16}.get(tensor.element_size(), torch.int32)
    can_reinterpret = tensor.layout == torch.strided and tensor.element_size() <= 4
    return int((tensor.detach() if can_reinterpret else flat_bytes(tensor)).view(dtype).sum(dtype=dtype))
