"""A PyTorch network as a row of layers, some of which a machine has: what `crates/pipeline` calls a network."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from hashlib import blake2b
from io import BytesIO
from itertools import accumulate, pairwise
from math import prod
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from ._flock import _as_numbers, _as_words, _collate

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

Bytes = NDArray[np.uint8]
Numbers = NDArray[np.float32]
#: Step, lane, samples, and their share of the samples of the step.
Place = tuple[int, int, NDArray[np.uint32], float]
#: Of a layer: name, milliseconds forth and back, MiB kept between, parameters, bytes with those of the optimiser.
Timed = tuple[str, float, float, float, float, float]

#: Layers are timed so many times, or for so many seconds.
_ROUNDS, _TIMING = 8, 2.0

#: Numbers that travel begin at multiples of this.
_ALIGNED = 64


class Layers:
    """The layers of a network, as they learn on one of several machines."""

    def __init__(
        self,
        layers: Iterable[nn.Module],
        loss: Callable[..., Tensor],
        dataset: Any,
        optimizer: Callable[[list[Any]], Optimizer],
        *,
        schedule: Callable[[int], float] | None,
        clip: float | None,
        seed: int,
    ) -> None:
        import torch

        self._modules = list(layers)
        devices = [each.device for module in self._modules for each in module.parameters()]
        self._device = devices[0] if devices else torch.device("cpu")
        self._has_gpu = any(each.type != "cpu" for each in devices) or torch.cuda.device_count() > 0
        self._loss, self._dataset, self._make = loss, dataset, optimizer
        self._schedule, self._clip, self._seed = schedule, clip, seed
        self._ties = _untie(self._modules)
        self._parameters = [[each for each in module.parameters() if each.requires_grad] for module in self._modules]
        #: How many numbers each tie has: where its first layer is not kept, that layer's parameters are empty.
        self._tied = [self._parameters[at][number].numel() for (at, number), *_ in self._ties]
        for at, module in enumerate(self._modules):
            wrong = {str(each.dtype) for each in module.parameters() if each.element_size() > 4}
            if wrong:
                raise ValueError(f"layer {at}, {type(module).__name__}: parameters of {wrong.pop()}; 32 bits at most")
        #: Names of the buffers of each layer that change when it is used, such as running means.
        self._running: list[list[str]] = [[] for _ in self._modules]
        self._optimizers: dict[int, Optimizer] = {}
        #: By lane: what went in, what came out, and how much running numbers have changed.
        self._live: dict[int, tuple[list[Any], list[Any], list[Tensor]]] = {}
        # Of all that was measured, what the layers before the one at hand began with.
        self._before: dict[int, list[Tensor]] = {}

    def __len__(self) -> int:
        return len(self._modules)

    def forward(self, place: Place, first: int, last: int, taken: Bytes | None, lean: bool) -> Bytes | float:
        """Sends a lane through the layers from `first` up to `last`."""
        import torch

        step, lane, samples, _ = place
        target: Any = None
        inputs: list[Any] = [] if taken is None else [each.to(self._device) for each in _unpack(taken)]
        if first == 0 or last == len(self):
            own, target = self._batch(step, lane, samples.tolist())
            inputs = inputs or own
        if first > 0:
            inputs = [each.requires_grad_() if each.is_floating_point() else each for each in inputs]
        now, changes = inputs, list[Any]()
        with torch.enable_grad():
            for at in range(first, last):
                now = self._through(at, now, (step, lane), lean)
                changes += self._changes(at)
            if last == len(self):
                value = self._loss(*now, target)
                self._live[lane] = inputs, [value], changes
                return float(value.detach())
        self._live[lane] = inputs, now, changes
        return _pack(now)

    def backward(
        self, place: tuple[int, int, float], first: int, last: int, taken: Bytes | None
    ) -> tuple[Bytes | None, list[Numbers]]:
        """The way back: the gradient of what went in, and those of the layers' own numbers."""
        import torch

        _, lane, share = place
        inputs, outputs, changes = self._live.pop(lane)
        if taken is None:
            slopes = [torch.full_like(outputs[0], share)]
        else:
            slopes = _unpack(taken)
            outputs = [each for each in outputs if each.is_floating_point()]
        pairs = [(out, slope.to(out.device)) for out, slope in zip(outputs, slopes, strict=True) if out.requires_grad]
        # What is computed again changes running numbers again.
        kept = [(each, each.detach().clone()) for at in range(first, last) for each in self._buffers(at)]
        if pairs:
            torch.autograd.backward([out for out, _ in pairs], [slope for _, slope in pairs])
        for each, before in kept:
            each.data.copy_(before)
        parts, changed = [], iter(changes)
        for at in range(first, last):
            for each in self._parameters[at]:
                slope, each.grad = each.grad, None
                parts.append(torch.zeros_like(each) if slope is None else slope)
            parts += [next(changed) * share for _ in self._running[at]]
        own = [each.detach().float().cpu().numpy().ravel() for each in parts]
        if first == 0:
            return None, own
        floats = [each for each in inputs if each.is_floating_point()]
        return _pack([torch.zeros_like(each) if each.grad is None else each.grad for each in floats]), own

    def settle(self, step: int, gradient: Numbers) -> Bytes:
        """What all need to know of the whole gradient: how far it is scaled down, and the sums that layers share."""
        import torch

        del step
        sums, norm, places = [], 0.0, self._places()
        for tie in self._ties:
            first, *others = [places[at][number] for at, number in tie]
            total = gradient[first].copy()
            for other in others:
                total += gradient[other]
                gradient[other] = 0
            gradient[first] = total
            sums.append(total)
        scale = 1.0
        if self._clip is not None:
            for own in filter(None, places):
                part = torch.from_numpy(gradient[own[0].start : own[-1].stop])
                norm += float(torch.linalg.vector_norm(part, dtype=torch.float64)) ** 2
            scale = min(1.0, self._clip / (norm**0.5 + 1e-6))
        return np.concatenate([np.array([scale], np.float32), *sums]).view(np.uint8)

    def apply(self, step: int, first: int, last: int, gradient: Numbers, settled: Bytes) -> None:
        """Has the layers learn from their part of the gradient."""
        import torch

        known = settled.view(np.float32)
        scale, sums = float(known[0]), known[1:]
        shared: dict[tuple[int, int], Numbers] = {}
        for tie, size in zip(self._ties, self._tied, strict=True):
            shared.update(dict.fromkeys(tie, sums[:size]))
            sums = sums[size:]
        left = gradient
        with torch.no_grad():
            for at in range(first, last):
                for number, each in enumerate(self._parameters[at]):
                    own, left = left[: each.numel()], left[each.numel() :]
                    if (at, number) in shared:
                        own = shared[at, number].copy()
                    if scale < 1:
                        own *= scale
                    each.grad = torch.from_numpy(own.reshape(each.shape)).to(each)
                for buffer in self._buffers(at):
                    own, left = left[: buffer.numel()], left[buffer.numel() :]
                    change = torch.from_numpy(own.reshape(buffer.shape)).to(buffer.device)
                    if not buffer.is_floating_point():
                        change = (buffer.double() + change.double()).round() - buffer.double()
                    buffer.data.copy_((buffer.double() + change).to(buffer.dtype))
        for at in range(first, last):
            if self._parameters[at]:
                optimizer = self._optimizer(at)
                if self._schedule is not None:
                    for group in optimizer.param_groups:
                        group["lr"] = group["initial_lr"] * self._schedule(step)
                optimizer.step()
                for each in self._parameters[at]:
                    each.grad = None

    def state(self, at: int) -> Bytes:
        """All that a layer has learned, and its optimiser knows."""
        import torch

        state = {
            "parameters": {name: each.data for name, each in self._modules[at].named_parameters()},
            "buffers": {name: each.data for name, each in self._modules[at].named_buffers()},
            "running": self._running[at],
            "optimizer": self._optimizer(at).state_dict() if self._parameters[at] else None,
        }
        file = BytesIO()
        torch.save(_as_words(state), file)
        return np.frombuffer(file.getbuffer(), np.uint8)

    def restore(self, at: int, state: Bytes) -> None:
        """Has a layer be what it was elsewhere."""
        import torch

        module = self._modules[at]
        device = next(iter([*module.parameters(), *module.buffers()]), torch.empty(0)).device
        # It may have been another's, who is trusted no more than to send numbers.
        known = _as_numbers(torch.load(BytesIO(state.tobytes()), map_location=device, weights_only=True))
        for named, numbers in [
            (dict(module.named_parameters()), known["parameters"]),
            (dict(module.named_buffers()), known["buffers"]),
        ]:
            if named.keys() != numbers.keys():
                raise ValueError(f"layer {at} has {sorted(named)} here, and {sorted(numbers)} elsewhere")
            for name, each in named.items():
                each.data = numbers[name]
        self._running[at] = known["running"]
        self._optimizers.pop(at, None)
        if known["optimizer"] is not None:
            optimizer = self._optimizer(at)
            # A run that goes on has the settings that it is given now.
            settings = [{name: group[name] for name in group if name != "params"} for group in optimizer.param_groups]
            optimizer.load_state_dict(known["optimizer"])
            for group, own in zip(optimizer.param_groups, settings, strict=True):
                group.update(own)

    def keep(self, first: int, last: int) -> None:
        """Frees the memory of all other layers."""
        self._live.clear()
        needed = {id(each) for module in self._modules[first:last] for each in module.parameters()}
        for at, module in enumerate(self._modules):
            if not first <= at < last:
                self._optimizers.pop(at, None)
                for each in module.parameters():
                    if id(each) not in needed:
                        each.data = each.data.new_empty(0)

    def tie_again(self) -> None:
        """Has parameters that layers share be one again."""
        for tie in self._ties:
            first = self._parameters[tie[0][0]][tie[0][1]]
            for at, number in tie[1:]:
                _replace(self._modules[at], self._parameters[at][number], first)

    def measure(self, samples: int, exact: bool, is_alone: bool) -> tuple[list[Timed], int]:
        """How long each layer takes for so many samples, forth and back, what it keeps between, and how large it is.

        Also the most numbers of a sample that go from one to the next.

        Raises
        ------
        ValueError
            If a layer does not give the same bits twice, and `exact` is wanted.
        """
        best, hidden = self._time(samples, exact)
        end = time.monotonic() + _TIMING
        # Workers start meanwhile, on the same processors. One slow moment would cut the stages unevenly for good.
        for _ in range(0 if is_alone else _ROUNDS - 1):
            if time.monotonic() < end:
                pairs = zip(best, self._time(samples, False)[0], strict=True)
                best = [(one[0], min(one[1], new[1]), min(one[2], new[2]), *one[3:]) for one, new in pairs]
        return best, hidden

    def _time(self, samples: int, exact: bool) -> tuple[list[Timed], int]:
        """One round of `measure`."""
        import torch

        now, target = self._batch(0, 0, list(range(samples)))
        measured, hidden = [], 1
        for at, module in enumerate(self._modules):
            inputs = [each.detach() for each in now]
            runs: list[tuple[float, float, list[Any]]] = []
            with _kept() as kept:
                for _ in range(2):
                    own = [each.clone().requires_grad_(each.is_floating_point() and at > 0) for each in inputs]
                    before = {name: each.detach().clone() for name, each in module.named_buffers()}
                    clock = _clock()
                    out = self._through(at, own, (0, 0), False)
                    value = [self._loss(*out, target)] if at + 1 == len(self) else out
                    middle = _clock()
                    floats = [each for each in value if each.requires_grad]
                    if floats:
                        torch.autograd.backward(floats, [torch.ones_like(each) for each in floats])
                    end = _clock()
                    grads = [each.grad for each in [*own, *self._parameters[at]] if each.grad is not None]
                    runs.append((middle - clock, end - middle, [*value, *grads]))
                    for each in self._parameters[at]:
                        each.grad = None
                    self._running[at] = [
                        name for name, each in module.named_buffers() if not torch.equal(each, before[name])
                    ]
                    for name, each in module.named_buffers():
                        each.data.copy_(before[name])
            name = type(module).__name__
            if exact and not all(_same(*pair) for pair in zip(runs[0][2], runs[1][2], strict=True)):
                raise ValueError(
                    f"layer {at}, {name}, gives other numbers for the same input and seed, so that a step done again "
                    "would not be the same; make it deterministic, or give exact=False to train all the same"
                )
            now = out
            sizes = [each.numel() / samples for each in now if each.is_floating_point()]
            hidden = max(hidden, int(sum(sizes))) if at + 1 < len(self) else hidden
            parameters = sum(each.numel() for each in module.parameters())
            forth, back = min(run[0] for run in runs), min(run[1] for run in runs)
            size = float(4 * parameters + 8 * sum(each.numel() for each in self._parameters[at]))
            measured.append((f"{at} {name}", 1e3 * forth, 1e3 * back, kept[0] / 2 / 2**20, float(parameters), size))
        return measured, hidden

    def warm_up(self) -> None:
        """Makes an optimiser, for which PyTorch 2 imports for seconds the first time: later all others would wait."""
        for parameters in filter(None, self._parameters):
            self._make(parameters)
            return

    def data(self) -> int:
        """A number that other data do not have, by some of the samples."""
        count = len(self._dataset)
        digest = blake2b(str(count).encode(), digest_size=7)
        for at in sorted({count * part // 8 for part in range(8)} | {count - 1}):
            inputs, target = self._batch(0, 0, [at])
            for each in [*inputs, *_listed(target)]:
                digest.update(_pack([each]).tobytes() if hasattr(each, "numel") else repr(each).encode())
        return int.from_bytes(digest.digest(), "little")

    def _optimizer(self, at: int) -> Optimizer:
        if at not in self._optimizers:
            optimizer = self._optimizers[at] = self._make(self._parameters[at])
            for group in optimizer.param_groups:
                group.setdefault("initial_lr", group["lr"])
        return self._optimizers[at]

    def _batch(self, step: int, lane: int, samples: list[int]) -> tuple[list[Any], Any]:
        """Input and target of some samples."""
        self._draw_from(step, lane, -1)
        batch = _collate(self._dataset, samples)
        if not isinstance(batch, list | tuple) or len(batch) != 2:
            raise ValueError("a sample of the data set is wanted as a pair: input and target")
        own, target = batch
        return [each.to(self._device) for each in _listed(own)], _moved(target, self._device)

    def _through(self, at: int, inputs: list[Any], place: tuple[int, int], lean: bool) -> list[Any]:
        """What a layer makes of `inputs`, as on any other machine."""
        import torch
        from torch.utils.checkpoint import checkpoint

        self._before[at] = [each.detach().clone() for each in self._buffers(at)]

        def run(*inputs: Any) -> Any:
            self._draw_from(*place, at)
            # A layer may work in place.
            try:
                return self._modules[at](*(each.clone() if lean or each.is_leaf else each for each in inputs))
            except Exception as error:
                given = ", ".join("x".join(map(str, each.shape)) for each in inputs)
                name = type(self._modules[at]).__name__
                raise RuntimeError(f"layer {at}, {name}, given {given}: {error}") from error

        out = _listed(checkpoint(run, *inputs, use_reentrant=False) if lean else run(*inputs))
        if not all(isinstance(each, torch.Tensor) for each in out):
            name = type(self._modules[at]).__name__
            raise TypeError(
                f"layer {at}, {name}, gives more than tensors: put it into a module that gives what the next takes"
            )
        # As they would come from another machine: sums over other strides have other bits.
        out = [each.contiguous() for each in out]
        for each in out:
            if each.requires_grad:
                each.register_hook(lambda slope: slope.contiguous())
        return out

    def _draw_from(self, *place: int) -> None:
        """Begins all usual streams of random numbers anew, as any machine does at this step, lane and layer."""
        import torch

        seed = _key(self._seed, *place)
        if self._has_gpu:
            torch.manual_seed(seed)
        else:
            # The other writes down the whole stack for each kind of device that is not there.
            torch.default_generator.manual_seed(seed)
        random.seed(seed)
        np.random.seed(seed % 2**32)

    def _changes(self, at: int) -> list[Any]:
        """How far the layer has just changed its running numbers, which begin each lane as they were."""
        changes = []
        for buffer, before in zip(self._buffers(at), self._before.pop(at), strict=True):
            changes.append(buffer.detach().double() - before.double())
            buffer.data.copy_(before)
        return changes

    def _buffers(self, at: int) -> list[Any]:
        named = dict(self._modules[at].named_buffers()) if self._running[at] else {}
        return [named[name] for name in self._running[at]]

    def _places(self) -> list[list[slice]]:
        """Where the parameters of each layer are in the whole gradient; its running numbers come behind them."""
        places, end = [], 0
        for at, parameters in enumerate(self._parameters):
            ends = list(accumulate((each.numel() for each in parameters), initial=end))
            places.append([slice(*pair) for pair in pairwise(ends)])
            end = ends[-1] + sum(each.numel() for each in self._buffers(at))
        return places


def _clock() -> float:
    """Seconds, once a GPU has done what it was given."""
    import torch

    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return time.perf_counter()


def _key(*numbers: int) -> int:
    """A seed that depends on all of `numbers`."""
    text = " ".join(map(str, numbers)).encode()
    return int.from_bytes(blake2b(text, digest_size=7).digest(), "little")


def _listed(values: Any) -> list[Any]:
    return list(values) if isinstance(values, list | tuple) else [values]


def _moved(target: Any, device: Any) -> Any:
    if isinstance(target, list | tuple):
        return type(target)(_moved(each, device) for each in target)
    return target.to(device) if hasattr(target, "to") else target


def _same(one: Any, other: Any) -> bool:
    """Whether two tensors have the same bits, as far as they are numbers."""
    import torch

    return bool(torch.equal(one.isnan(), other.isnan()) and torch.equal(one.nan_to_num(), other.nan_to_num()))


@contextmanager
def _kept() -> Iterator[list[int]]:
    """Counts the bytes that are kept for the way back."""
    import torch

    count = [0]

    def keep(tensor: Any) -> Any:
        if not tensor.is_leaf:
            count[0] += tensor.numel() * tensor.element_size()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        yield count


def _pack(tensors: Sequence[Any]) -> Bytes:
    """Tensors as bytes: how long the head is, the head, which has kinds and shapes, and the numbers."""
    import torch

    tensors = [each.detach().cpu().contiguous() for each in tensors]
    head = json.dumps([[str(each.dtype).removeprefix("torch."), list(each.shape)] for each in tensors]).encode()
    pieces = [f"{len(head):8}".encode() + head]
    pieces += [each.reshape(-1).view(torch.uint8).numpy() if each.numel() else b"" for each in tensors]
    starts = list(accumulate((-(-len(piece) // _ALIGNED) * _ALIGNED for piece in pieces), initial=0))
    out = np.empty(starts[-1], np.uint8)
    for start, end, piece in zip(starts, starts[1:], pieces, strict=False):
        out[start : start + len(piece)] = np.frombuffer(piece, np.uint8)
        out[start + len(piece) : end] = 0
    return out


def _unpack(taken: Bytes) -> list[Any]:
    """What `_pack` was given. The tensors are parts of `taken`."""
    import torch

    length = 8 + int(taken[:8].tobytes())
    start, tensors = -(-length // _ALIGNED) * _ALIGNED, []
    for kind, shape in json.loads(taken[8:length].tobytes()):
        dtype = getattr(torch, kind)
        size = prod(shape) * torch.empty(0, dtype=dtype).element_size()
        tensors.append(torch.from_numpy(taken[start : start + size]).view(dtype).reshape(shape))
        start += -(-size // _ALIGNED) * _ALIGNED
    return tensors


def _untie(modules: list[nn.Module]) -> list[list[tuple[int, int]]]:
    """Gives each layer parameters of its own; says which were the same, by layers and their numbers there."""
    seen: set[int] = set()
    for at, module in enumerate(modules):
        if id(module) in seen:
            modules[at] = _copied(module)
        else:
            _own_parts(module, seen)
        seen.update(id(part) for part in modules[at].modules())
    places: dict[int, list[tuple[int, int]]] = {}
    for at, module in enumerate(modules):
        for number, each in enumerate(each for each in module.parameters() if each.requires_grad):
            places.setdefault(id(each), []).append((at, number))
    ties = [tie for tie in places.values() if len(tie) > 1]
    for tie in ties:
        for at, number in tie[1:]:
            own = [each for each in modules[at].parameters() if each.requires_grad][number]
            _replace(modules[at], own, deepcopy(own))
    return ties


def _own_parts(module: nn.Module, seen: set[int]) -> None:
    """Gives a module copies of the parts that a layer before it has too."""
    for name, part in module._modules.items():
        if part is not None and id(part) in seen:
            module._modules[name] = _copied(part)
        elif part is not None:
            _own_parts(part, seen)


def _copied(module: nn.Module) -> nn.Module:
    """Another module with the same parameters."""
    shared = {id(each): each for each in module.parameters()}
    return deepcopy(module, shared)


def _replace(module: nn.Module, old: Any, new: Any) -> None:
    for part in module.modules():
        for name, each in list(part._parameters.items()):
            if each is old:
                setattr(part, name, new)  # recurrent layers keep a list of their own
