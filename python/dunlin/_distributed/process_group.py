"""The collectives of ``torch.distributed``. They pass through host memory. Only DDP's gradients are asynchronous."""

from __future__ import annotations

import math
import sys
import traceback
from collections.abc import Callable
from datetime import timedelta
from functools import partial, reduce, wraps
from typing import Any, NoReturn, TypeVar
from weakref import ref

import numpy as np
import torch
from torch import Tensor
from torch._C._distributed_c10d import _create_work_from_future
from torch.distributed import ProcessGroup, ReduceOp

from .._parallel.group import Header
from .._parallel.hooks import eager
from .._tensor_memory import as_floats, host_buffer, host_bytes, host_copy
from .job import Job

T = TypeVar("T")

#: The name of the backend.
NAME = "dunlin"

#: Tensors with at most this many values are sent with the headers, which saves a round trip.
_MAX_GATHERED_SUM = 1024
#: A single survivor cannot tell a padded gather of fewer rows from a list of metrics.
_MIN_PADDED_ROWS_IF_ALONE = 4
#: A gather of more integers per rank is not one of shapes.
_MAX_DIMENSIONS = 8

_REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


def unsupported(feature: str) -> NoReturn:
    """Raise the error for a feature that needs a fixed set of working ranks."""
    raise NotImplementedError(
        f"dunlin: {feature} is not supported with --strategy or --compression, which need a whole replica of the "
        "model in every rank. Use DistributedDataParallel over all ranks, or remove those flags"
    )


def _rejected(feature: str) -> Callable[..., NoReturn]:
    return lambda *_, **__: unsupported(feature)


def _with_overloads(method: Callable[..., Any]) -> Callable[..., Any]:
    """Let a collective that takes lists and an options object accept PyTorch's other signatures too."""

    @wraps(method)
    def dispatch(group: ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        is_general = all(isinstance(arg, list | tuple) or type(arg).__name__.endswith("Options") for arg in args)
        if is_general and kwargs.keys() <= {"opts"}:
            return method(group, *args, **kwargs)
        # The base class converts the arguments, and then calls this function again.
        return getattr(ProcessGroup, method.__name__)(group, *args, **kwargs)

    return dispatch


def is_called_from(function: str) -> bool:
    """Return whether a function with this name is running in this thread."""
    return any(frame.f_code.co_name == function for frame, _ in traceback.walk_stack(sys._getframe()))


def completed(value: Any) -> Any:
    """Return a future that holds `value`."""
    future: Any = torch.futures.Future()
    future.set_result(value)
    return future


class ElasticProcessGroup(ProcessGroup):
    """A process group of all ranks that continues when some of them fail."""

    def __init__(self, job: Job, on_shutdown: Callable[[], None]) -> None:
        super().__init__(job.group.rank, job.world_size)
        self._job, self._on_shutdown = job, on_shutdown
        self._group_name = self._group_desc = ""
        self._finish_background = eager(job.finish_background)
        #: The timeout that the script has passed to ``new_group``.
        self.timeout: timedelta | None = None
        #: The failed ranks and the result of the last gather, if that could have been one of tensor shapes.
        self._gathered_shapes: tuple[list[int], list[Tensor]] | None = None
        self._number, job.process_groups = job.process_groups, job.process_groups + 1

    def run(
        self,
        operation: str,
        collectives: Callable[[list[Header]], T],
        payload: Callable[[], bytes] = bytes,
        **fields: Any,
    ) -> T:
        """Call `Job.run_for_script` with this group's timeout."""
        with self._job.waiting_at_least(self.timeout):
            return self._job.run_for_script(self._qualify(operation), collectives, payload, **fields)

    def run_for_bucket(
        self, operation: str, collectives: Callable[[list[Header]], T], finish: Callable[[T], object], **fields: Any
    ) -> Any:
        """Return a future for what `finish` makes of the result of `run`. The backward pass may continue meanwhile."""
        if self._can_overlap():
            return self._run_in_background(operation, collectives, finish, **fields)
        return completed(finish(self.run(operation, collectives, **fields)))

    def _run_in_background(
        self, operation: str, collectives: Callable[[list[Header]], T], finish: Callable[[T], object], **fields: Any
    ) -> Any:
        future: Any = torch.futures.Future()
        # This callback precedes the one in which DDP waits. Every bucket queues one, because the last may belong to the
        # nested pass of a checkpointed layer. The engine frees it if the pass raises.
        callback = partial(self._finish_background)
        queued = ref(callback)

        def complete(result: T) -> None:
            if queued() is None:  # The script may have cleared or reused the bucket since.
                future.set_exception(RuntimeError(f"dunlin: {operation} belongs to a backward pass that has failed"))
            else:
                future.set_result(finish(result))

        self._job.run_in_background(self._qualify(operation), collectives, complete, **fields)
        torch.autograd.Variable._execution_engine.queue_callback(callback)
        return future

    def _qualify(self, operation: str) -> str:
        """Add this group's number, because all groups share one connection."""
        return f"{operation} in process group {self._number}" if self._number else operation

    # PyTorch would store the name and the description in a native backend, which this group does not have.
    def setGroupName(self, name: str) -> None:
        self._group_name = name

    def getGroupName(self) -> str:
        return self._group_name

    def setGroupDesc(self, description: str) -> None:
        self._group_desc = description

    def getGroupDesc(self) -> str:
        return self._group_desc

    def getBackendName(self) -> str:
        return NAME

    @property
    def _device_types(self) -> Any:
        caller = sys._getframe(1)
        # `async_save` finds no CPU backend here, and would advise adding one. Wrapping it would need a slow import.
        if caller.f_code.co_name == "async_save":
            raise NotImplementedError(
                "dunlin: async_save is not supported with --strategy or --compression, because its collectives run in "
                "another thread; use torch.distributed.checkpoint.save"
            )
        # `broadcast_from_rank0` needs a device. Other callers get none, because this group has no per-device backend.
        if caller.f_globals.get("__name__") == "torch.distributed._state_dict_utils":
            return [torch.device("cpu")]
        return super()._device_types

    def shutdown(self) -> None:
        self._on_shutdown()

    @eager
    def barrier(self, opts: Any = None) -> Any:
        if not self._job.has_left:  # For an exit handler, all ranks have already met at the end of the script.
            self.run("barrier()", list)
        return _finish([], [])

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """Wait for the other ranks, as Lightning does around ``prepare_data``. A rank that hangs counts as failed."""
        with self._job.waiting_at_least(timeout):
            self.barrier()

    @eager
    @_with_overloads
    def broadcast(self, tensors: list[Tensor], opts: Any) -> Any:
        # Lightning's SIGTERM handler discards the result, and the other ranks may be in any collective.
        if tensors[0].numel() == 1 and is_called_from("_sigterm_notifier_fn"):
            return _finish(tensors, tensors)
        return _finish(tensors, [self._broadcast("broadcast", tensor, tensor, opts.rootRank) for tensor in tensors])

    @eager
    @_with_overloads
    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> Any:
        like = outputs[0].expand(self.size(), *outputs[0].shape)
        parts = self._broadcast("scatter", torch.stack(inputs[0]) if inputs else like, like, opts.rootRank)
        return _finish(outputs, [parts[self.rank()]])

    @eager
    @_with_overloads
    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> Any:
        op = ReduceOp.SUM if opts is None else opts.reduceOp
        if len(tensors) == 1 and op == ReduceOp.SUM and _is_large(tensors[0]) and self._can_overlap():
            return _create_work_from_future(self._sum_bucket(tensors[0]))
        return _finish(tensors, [self._reduce("all_reduce", tensor, op) for tensor in tensors])

    allreduce_coalesced = allreduce

    @eager
    @_with_overloads
    def reduce(self, tensors: list[Tensor], opts: Any) -> Any:
        results = [self._reduce(f"reduce(dst={opts.rootRank})", tensor, opts.reduceOp) for tensor in tensors]
        self._check_root("reduce", opts.rootRank)
        return _finish(tensors, results if self.rank() == opts.rootRank else tensors)

    @eager
    @_with_overloads
    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> Any:
        return _finish(outputs[0], self._gather("all_gather", inputs[0]))

    @eager
    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        return _finish([output], [torch.stack(self._gather("all_gather", tensor))])

    _allgather_base = all_gather_single

    @eager
    def all_gather_single_coalesced(self, outputs: list[Tensor], tensors: list[Tensor], opts: Any = None) -> Any:
        return _finish(outputs, [torch.stack(self._gather("all_gather", tensor)) for tensor in tensors])

    allgather_into_tensor_coalesced = all_gather_single_coalesced

    @eager
    @_with_overloads
    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> Any:
        parts = self._gather(f"gather(dst={opts.rootRank})", inputs[0])
        self._check_root("gather", opts.rootRank)
        return _finish(outputs[0], parts) if self.rank() == opts.rootRank else _finish([], [])

    reduce_scatter = reduce_scatter_single = _reduce_scatter_base = _rejected("reduce_scatter (FSDP, ZeRO)")
    reduce_scatter_single_coalesced = reduce_scatter_tensor_coalesced = reduce_scatter
    allgather_coalesced = _rejected("all_gather_coalesced")
    alltoall = alltoall_base = all_to_all_single = _rejected("all_to_all")
    send = recv = recv_anysource = _rejected("point-to-point communication")
    gather_single = gather_into_tensor = _rejected("gather into a single tensor")

    def _broadcast(self, name: str, tensor: Tensor, like: Tensor, root: int) -> Tensor:
        payload = partial(_to_bytes, tensor) if self.rank() == root else bytes
        headers = self.run(_describe(f"{name}(src={root})", like), list, payload)
        self._check_root(name, root)
        return next(_from_bytes(header["payload"], like) for header in headers if header["rank"] == root)

    def _check_root(self, name: str, root: int) -> None:
        if root not in self._job.group.participants:
            self._job.fail(f"rank {root} has failed, and it is the root of this {name}; use rank 0 as the root")

    @property
    def _is_training(self) -> bool:
        return any(model.training for model in self._job.training.models)

    @property
    def _is_evaluating(self) -> bool:
        """Whether a gather may collect predictions. The constructor of DDP gathers the numbers of parameters."""
        if self._is_training or is_called_from("_verify_param_shape_across_processes"):
            return False
        return bool(self._job.training.models) or not torch.is_grad_enabled()

    def _gather(self, name: str, tensor: Tensor) -> list[Tensor]:
        """Return the tensor of each rank. A failed rank's is copied from a surviving rank, if that is allowed."""
        headers = self.run(_describe(name, tensor), list, partial(_to_bytes, tensor))
        parts = {header["rank"]: _from_bytes(header["payload"], tensor) for header in headers}
        failed = [rank for rank in range(self.size()) if rank not in parts]
        # Frameworks gather scalars in every step, such as losses and token counts, only to sum them.
        if failed and tensor.numel() > 1 and not self._job.settings.approximate_gather:
            self._job.fail(
                f"{_describe(name, tensor)} needs the values of rank {failed[0]}, which has failed. If they are used "
                "only for metrics, pass --approximate-gather to substitute those of a surviving rank"
            )
        if failed and not self._job.settings.approximate_gather and self._is_evaluating:
            self._job.group.warn_once(
                "gather",
                f"rank {failed[0]} has failed, so {name} repeats the value of a surviving rank in its place. That "
                "estimates a metric, but gathered predictions are wrong",
                even_if_alone=True,
            )
        if failed and self._is_training and tensor.numel() > 1:
            self._job.group.warn_once(
                "gather in training",
                f"rank {failed[0]} has failed, so --approximate-gather repeats the values of a surviving rank in "
                f"{name} during training. The model is wrong if they affect the loss, as features or rewards do",
                even_if_alone=True,
            )
        substitutes = self._substitutes(parts, failed)
        parts |= {rank: substitutes[index % len(substitutes)] for index, rank in enumerate(failed)}
        result = [parts[rank] for rank in range(self.size())]
        may_be_shapes = tensor.dtype in (torch.int32, torch.int64) and tensor.numel() <= _MAX_DIMENSIONS
        self._gathered_shapes = (failed, result) if may_be_shapes else None
        return result

    def _substitutes(self, parts: dict[int, Tensor], failed: list[int]) -> list[Tensor]:
        """Return the tensors that take the place of those of the `failed` ranks, given the `parts` of the survivors.

        To gather uneven tensors, a script gathers their shapes, then the padded tensors, and trims those. If a rank
        fails in between, a survivor's tensor would be trimmed to the wrong shape, so its padding is overwritten.
        """
        survivors = list(parts.values())
        if self._gathered_shapes is None or self._gathered_shapes[0] == failed:
            return survivors
        shapes = [shape.flatten().tolist() for shape in self._gathered_shapes[1]]
        padded_shape = [max(sizes) for sizes in zip(*shapes, strict=True)]
        if padded_shape != list(survivors[0].shape[: len(padded_shape)]) or not survivors[0].numel():
            return survivors
        largest = max(parts, key=lambda rank: math.prod(shapes[rank]))
        if not all(size > 0 for size in shapes[largest]):
            self._job.fail(f"rank {failed[-1]} has failed during a gather, and no surviving rank has values to gather")
        substitute = parts[largest]
        for dim, (size, padded_size) in enumerate(zip(shapes[largest], padded_shape, strict=True)):
            substitute = substitute.index_select(dim, torch.arange(padded_size) % size)
        return [substitute]

    def _reduce(self, name: str, tensor: Tensor, op: Any) -> Tensor:
        """Reduce over the surviving ranks. A sum is scaled up, because scripts divide it by the world size."""
        kind = next((kind for kind in _REDUCTIONS if op == getattr(ReduceOp, kind)), None)
        if kind is None:
            raise NotImplementedError(f"dunlin: {name} supports only ReduceOp.{', '.join(_REDUCTIONS)}")
        operation = _describe(f"{name} {kind}", tensor)
        wide, is_sum = _sum_type(tensor), kind in ("SUM", "AVG")
        self._job.has_reduced_floats |= tensor.is_floating_point() and tensor.numel() > 1

        def sum_values(headers: list[Header]) -> tuple[Tensor, dict[int, Tensor], list[Header]]:
            total = host_copy(tensor, wide)
            self._job.group.sum(total.view(-1).numpy())
            return total, {}, headers

        def combine_payloads(headers: list[Header]) -> tuple[Tensor, dict[int, Tensor], list[Header]]:
            parts = {header["rank"]: _from_bytes(header["payload"], tensor).to(wide) for header in headers}
            return reduce(_REDUCTIONS[kind], parts.values()), parts, headers

        if is_sum and _is_large(tensor):
            total, parts, headers = self.run(operation, sum_values)
        else:
            total, parts, headers = self.run(operation, combine_payloads, partial(_to_bytes, tensor))
        if kind == "AVG":
            return total.div(len(headers), rounding_mode=None if total.is_floating_point() else "trunc")
        if not is_sum or len(headers) == self.size():
            return total
        if torch._C._current_graph_task_id() == -1 and all(header["has_data"] for header in headers):  # not gradients
            self._check_padding(tensor.detach().cpu(), total, parts, len(headers))
        return self._scale_up(total, headers)

    def _can_overlap(self) -> bool:
        """Return whether the caller is DDP, which needs the result only at the end of the backward pass."""
        job = self._job
        return job.overlaps and self.timeout is None and _is_called_by_reducer() and not job.is_in_collective

    def _sum_bucket(self, bucket: Tensor) -> Any:
        """Start the sum of `_reduce`, and return a future. Only a bucket is known to be dense, so it needs no copy."""
        operation, wide = _describe("all_reduce SUM", bucket), _sum_type(bucket)
        values = bucket if bucket.is_cpu and bucket.dtype == wide else host_copy(bucket, wide)
        total = host_buffer(bucket.shape, wide, for_gpu=bucket.is_cuda)

        def sum_values(headers: list[Header]) -> list[Header]:
            self._job.group.reduce([(as_floats(values), as_floats(total))], is_mean=False)
            return headers

        def finish(headers: list[Header]) -> list[Tensor]:
            bucket.data.copy_(total if len(headers) == self.size() else self._scale_up(total, headers))
            return [bucket]

        self._job.has_reduced_floats = True
        return self._run_in_background(operation, sum_values, finish)

    def _check_padding(self, own: Tensor, total: Tensor, parts: dict[int, Tensor], survivors: int) -> None:
        """Warn if a sum seems to gather or broadcast values. The `parts` of a large sum are unknown."""
        if _is_padded_gather(own, total, survivors, self.size()):
            self._warn_about_padding("gather", "all_gather")
        elif len(parts) > 1 and [rank for rank, part in parts.items() if part.any()] == [0]:
            if ((parts[0] != 0) & (parts[0] != 1)).any():
                self._warn_about_padding("broadcast", "broadcast")
            # DDP sums flags itself within `ddp.join()`, and Lightning's decisions are unaffected by the scaling.
            elif not self._job.training.may_be_uneven and not is_called_from("reduce_boolean_decision"):
                self._job.group.warn_once(
                    "flag",
                    "the script seems to sum a flag of rank 0. Sums are scaled up to the world size after a rank has "
                    "failed, so `flag > 0` still works, but `flag == 1` does not",
                )

    def _warn_about_padding(self, purpose: str, replacement: str) -> None:
        self._job.group.warn_once(
            f"padded {purpose}",
            f"the script seems to {purpose} values by adding zeros to them. If so, they are wrong, because sums are "
            f"scaled up to the world size after a rank has failed; use {replacement} instead",
            even_if_alone=True,
        )

    def _scale_up(self, total: Tensor, headers: list[Header]) -> Tensor:
        """Estimate a sum over all ranks from the `total` of the surviving ones."""
        size, survivors = self.size(), len(headers)
        if not (total.is_floating_point() or total.is_complex()):
            return (total.long() * size + survivors // 2) // survivors
        # Within `ddp.join()`, DDP has divided by the scaled number of ranks with data, which it rounds down.
        counted = max(1, sum(header["is_counted"] for header in headers))
        return total.mul_(counted * size // survivors).div_(counted)


def _sum_type(tensor: Tensor) -> torch.dtype:
    """Return the type in which `tensor` is reduced. Sums of 16-bit floats would round after every rank."""
    return torch.promote_types(tensor.dtype, torch.float32) if tensor.is_floating_point() else tensor.dtype


def _is_large(tensor: Tensor) -> bool:
    """Return whether a sum of `tensor` needs an all-reduce, instead of being sent with the headers."""
    return bool(tensor.is_floating_point() and tensor.numel() > _MAX_GATHERED_SUM)


def _is_called_by_reducer() -> bool:
    """Return whether DDP's native gradient hook is the caller. A script's hook could wait for the result at once."""
    node = torch._C._current_autograd_node()
    if node is None or not node.name().endswith("AccumulateGrad"):
        return False
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    # The backward pass of a GPU runs in a thread without other Python frames.
    callers = (module for module in modules if not module.startswith((f"{__package__}.", "torch._dynamo.")))
    return bool(next(callers, "torch.autograd").startswith("torch.autograd"))


def _is_padded_gather(own: Tensor, total: Tensor, survivors: int, size: int) -> bool:
    """Return whether this rank has filled only its share of the rows of a sum, and other ranks only other rows."""
    if own.dim() == 0 or own.numel() == 0 or len(own) < size:
        return False
    own_rows, all_rows = (tensor.reshape(len(own), -1).ne(0).any(1) for tensor in (own, total))
    is_share = 0 < int(own_rows.sum()) <= -(-len(own) // size)
    if survivors == 1:
        return is_share and int(own_rows.sum()) >= _MIN_PADDED_ROWS_IF_ALONE
    return is_share and torch.equal(own[own_rows].to(total), total[own_rows]) and not torch.equal(own_rows, all_rows)


def _describe(name: str, tensor: Tensor) -> str:
    if tensor.layout != torch.strided:
        raise NotImplementedError(
            f"dunlin: {name} of a sparse tensor is not supported with --strategy or --compression; "
            "use Embedding(sparse=False), or dunlin.join"
        )
    return f"{name} of {tensor.numel()} values of type {tensor.dtype}"


def _to_bytes(tensor: Tensor) -> bytes:
    return host_bytes(tensor).tobytes()


def _from_bytes(data: bytes, like: Tensor) -> Tensor:
    tensor = torch.empty(like.shape, dtype=like.dtype, device="cpu")
    host_bytes(tensor)[:] = np.frombuffer(data, np.uint8)
    return tensor


def _finish(outputs: list[Tensor], results: list[Tensor]) -> Any:
    """Copy `results` to `outputs`, and return a completed ``Work``."""
    for output, result in zip(outputs, results, strict=True):
        output.data.copy_(result.detach().reshape(output.shape))
    return _create_work_from_future(completed(outputs))
