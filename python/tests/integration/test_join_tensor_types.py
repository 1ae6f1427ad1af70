"""`dunlin.join` and local SGD with sparse buffers and with tensor subclasses."""

import dunlin
import pytest
import torch
from dunlin._distributed.settings import Settings
from join_support import assert_identical, classification, launch, launcher_rank, mlp, sgd, train
from test_distributed_backend import in_group
from torch import nn

DATA = classification(16)


def random_graph(seed):
    """Return a matrix whose nonzero values do not depend on the seed, unlike their positions."""
    return torch.eye(8)[torch.randperm(8, generator=torch.Generator().manual_seed(seed))]


def copy_sparse_buffers(strategy):
    """Return the buffers after `join`, and after each rank has replaced them and called `mean`."""

    def assign(seed):
        graph = random_graph(seed + launcher_rank())
        for name, value in {"coo": graph.to_sparse(), "csr": graph.to_sparse_csr()}.items():
            model.register_buffer(name, value)

    model = mlp()
    assign(0)
    flock = dunlin.join(model, sgd(model), strategy)
    at_start = [buffer.to_dense() for buffer in model.buffers()]
    assign(10)
    flock.mean()
    after_mean = [buffer.to_dense() for buffer in model.buffers()]
    flock.leave()
    return at_start + after_mean


@pytest.mark.parametrize("strategy", ["allreduce", "local:4"])
def test_all_ranks_get_the_sparse_buffers_of_the_leader(strategy):
    assert_identical([*launch(copy_sparse_buffers, strategy), [random_graph(seed) for seed in (0, 0, 10, 10)]])


def copy_parameters_with_zero_strides(strategy):
    model, value = mlp(), torch.tensor([1.0 + launcher_rank()])
    model.single = nn.Parameter(value.clone().as_strided([1], [0]), requires_grad=False)
    model.expanded = nn.Parameter(value.expand(3), requires_grad=False)
    dunlin.join(model, sgd(model), strategy).leave()
    return [parameter.detach() for parameter in (model.single, model.expanded)]


@pytest.mark.parametrize("strategy", ["allreduce", "local:4"])
def test_all_ranks_get_the_expanded_parameters_of_the_leader(strategy):
    expected = [torch.ones(1), torch.ones(3)]
    assert_identical([*launch(copy_parameters_with_zero_strides, strategy), expected])


class Quantized(torch.Tensor):
    """Like the weights of torchao, it keeps its values in another tensor and supports almost no operation."""

    def __new__(cls, codes):
        """Create a float32 tensor without storage."""
        tensor = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        tensor.codes = codes
        return tensor

    def __tensor_flatten__(self):
        """Name the inner tensors."""
        return ["codes"], None

    @classmethod
    def __torch_dispatch__(cls, function, _types, args, _kwargs=None):
        """Support only `detach`."""
        if function is not torch.ops.aten.detach.default:
            raise NotImplementedError(function)
        return cls(args[0].codes)


class QuantizedScale(nn.Module):
    """A frozen layer."""

    def __init__(self, seed):
        super().__init__()
        self.weight = nn.Parameter(Quantized(torch.tensor([seed + 1], dtype=torch.int8)), requires_grad=False)

    def forward(self, hidden):
        """Multiply by the weight."""
        return hidden * self.weight.codes


def train_with_ddp(model, optimizer, batches):
    train(wrapped := nn.parallel.DistributedDataParallel(model, init_sync=False), optimizer, batches)
    wrapped.eval()


def train_beside_a_quantized_weight(interface, strategy):
    rank = launcher_rank()
    model = mlp(QuantizedScale(rank if interface == "join" else 0))
    optimizer, batches = sgd(model), [DATA[start : start + 2] for start in range(2 * rank, 12, 4)]
    if interface == "join":
        flock = dunlin.join(model, optimizer, strategy)
        train(model, optimizer, batches)
        flock.leave()
    else:
        in_group(Settings(strategy), train_with_ddp, model, optimizer, batches)
    return [getattr(parameter, "codes", parameter.detach()) for parameter in model.parameters()]


@pytest.mark.parametrize(("interface", "strategy"), [("join", "allreduce"), ("join", "local:2"), ("ddp", "local:2")])
def test_a_frozen_weight_may_be_of_a_subclass(interface, strategy):
    assert_identical(launch(train_beside_a_quantized_weight, interface, strategy))


def join_after_a_rejected_model():
    rejected, model = mlp(QuantizedScale(0)).requires_grad_(), mlp()
    with pytest.raises(NotImplementedError):
        dunlin.join(rejected, sgd(rejected))
    flock = dunlin.join(model, optimizer := sgd(model))
    train(model, optimizer, [DATA[launcher_rank() :: 2]])
    flock.leave()
    return [parameter.detach() for parameter in model.parameters()]


def test_a_rejected_model_does_not_affect_the_next():
    assert_identical(launch(join_after_a_rejected_model))
