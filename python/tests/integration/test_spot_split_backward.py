"""The backward pass in two parts, against one pass of plain PyTorch."""

import pytest
import torch
from dunlin._spot.split_backward import SplitBackward
from torch import nn
from torch.utils.checkpoint import checkpoint
from transformers import GPT2Config, LlamaConfig
from transformers.models.gpt2.modeling_gpt2 import GPT2Block
from transformers.models.llama.modeling_llama import LlamaMLP


class Network(nn.Module):
    """Some layers, and a function that combines them."""

    def __init__(self, function):
        super().__init__()
        self.function, self.first, self.second = function, nn.Linear(8, 8), nn.Linear(8, 8, bias=False)
        self.norm, self.convolution = nn.LayerNorm(8), nn.Conv1d(5, 5, 3, padding=1)
        self.gpt2 = GPT2Block(GPT2Config(n_embd=8, n_head=2, attn_implementation="eager"))
        self.llama = LlamaMLP(LlamaConfig(hidden_size=8, intermediate_size=12, num_attention_heads=2))

    def forward(self, x):
        """Applies the function."""
        return self.function(self, x)


def with_gradient_hook(network, x):
    hidden = network.first(x.flatten(0, 1))
    hidden.register_hook(lambda gradient: 3 * gradient)
    return network.norm(hidden)


def with_hooks_in_place(network, x):
    # The sum gives both operands the same gradient tensor, and the hook of `other` runs after the product.
    other, hidden = network.norm(x.flatten(0, 1)), network.first(x.flatten(0, 1))
    for tensor in (other, hidden):
        tensor.register_hook(lambda gradient: gradient.mul_(0.5))
    return (hidden + other).tanh()


def with_weight_hooks(network, x):
    def halve(weight):
        weight.grad /= 2

    network.first.weight.register_hook(lambda gradient: 3 * gradient)
    network.second.weight.register_post_accumulate_grad_hook(halve)
    return network.second(network.first(x))


def with_autocast(network, x):
    with torch.autocast("cpu", torch.bfloat16):
        return network.second(network.first(x))


#: Each function, and the modules whose weight gradients must be postponed.
CASES = {
    "linear": (lambda n, x: n.second(n.norm(n.first(x))), {"first", "second"}),
    "convolution": (lambda n, x: n.convolution(x).tanh(), {"convolution"}),
    "gpt2": (lambda n, x: n.gpt2(x)[0], {"gpt2.attn.c_attn", "gpt2.attn.c_proj", "gpt2.mlp.c_fc", "gpt2.mlp.c_proj"}),
    "llama": (lambda n, x: n.llama(x), {"llama.gate_proj", "llama.up_proj", "llama.down_proj"}),
    "autocast": (with_autocast, {"first", "second"}),
    "gradient hook": (with_gradient_hook, {"first"}),
    "weight hooks": (with_weight_hooks, {"first", "second"}),
    "left operand": (lambda n, x: n.second.weight @ x[0].T, {"second"}),
    "hooks in place": (with_hooks_in_place, {"first"}),
    "reused weight": (lambda n, x: n.second(n.first(n.first(n.first(x)))), {"second"}),
    "weight penalty": (lambda n, x: n.second(n.first(x)) + n.second.weight.square().sum(), {"first"}),
    "constant operand": (lambda n, x: n.second(x + n.first(torch.ones(5, 8))), {"second"}),
    "checkpoint": (lambda n, x: n.second(checkpoint(n.first, x, use_reentrant=False)), {"second"}),
}


def forward(function):
    torch.manual_seed(0)
    network, x = Network(function), torch.randn(3, 5, 8, requires_grad=True)
    output = network(x)
    return network, x, output, torch.randn_like(output)


def gradients(network):
    return {name: parameter.grad for name, parameter in network.named_parameters() if parameter.grad is not None}


@pytest.mark.parametrize("name", CASES)
def test_two_parts_equal_one_pass(name):
    function, postponed = CASES[name]
    expected, expected_input, output, gradient = forward(function)
    output.backward(gradient)
    found, found_input, output, gradient = forward(function)
    split = SplitBackward([output])
    split.run_for_inputs([gradient])
    assert torch.equal(found_input.grad, expected_input.grad)
    missing = gradients(expected).keys() - gradients(found).keys()
    assert {name.removesuffix(".weight") for name in missing if name.endswith(".weight")} == postponed
    split.run_for_weights()
    assert torch.equal(found_input.grad, expected_input.grad)
    torch.testing.assert_close(gradients(found), gradients(expected), rtol=0, atol=0)


def test_reentrant_checkpointing_is_not_split():
    _, _, output, _ = forward(lambda n, x: n.second(checkpoint(n.first, x, use_reentrant=True)))
    assert not SplitBackward([output]).postpones_work
