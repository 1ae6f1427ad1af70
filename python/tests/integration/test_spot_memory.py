"""The measures that limit the memory of a process, none of which may change a result."""

import gc
import multiprocessing
import os
import resource
import sys
import tempfile
import weakref
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import transformers
from dunlin import spot
from dunlin._spot import allocator, devices
from dunlin._spot.data_plane import DataPlane
from dunlin._spot.gradients import _squared_norm
from dunlin._spot.model import Model
from dunlin._spot.paging import is_paged, load_on_demand, page_out, paged_copy
from dunlin._spot.profiling import LayerProfile, _pool_repeated_layers, estimate_update_ms, profile
from dunlin._spot.replica import Replica
from dunlin._spot.sparse_rows import SparseRows
from dunlin._spot.vector import Vector
from spot_models import SIZE, pad, sentences
from spot_support import launch, layer_state
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.data import TensorDataset

#: The shape of an embedding whose gradient is sparse, and whose state with Adam is sent in two chunks.
ROWS, WIDTH = 12_000, 64
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def matrix(rows):
    """Returns a matrix whose only nonzero bits are in `rows`. The first of them is all -0.0."""
    values = torch.zeros(ROWS, WIDTH)
    values[rows] = torch.randn(len(rows), WIDTH)
    values[rows[:1]] = -0.0
    return values


def transmit(vector):
    return Vector.decode(np.concatenate(vector.encode()))


def bits(vector):
    return transmit(vector).flatten().numpy().view(np.uint32)


ROW_SETS = {"none": [], "few": [7, 0, 2048, ROWS - 1], "others": [7, 9, 2049], "most": [9, *range(10, ROWS)]}
ROW_SETS |= {"a fifth": range(0, ROWS, 5), "another fifth": range(1, ROWS, 5)}


@pytest.mark.parametrize("first", ROW_SETS)
def test_sparse_rows_add_up_to_the_bits_of_dense_ones(first):
    for second in ROW_SETS:
        terms = [matrix(list(ROW_SETS[name])) for name in (first, second)]
        expected = (terms[0] + terms[1]).flatten().numpy().view(np.uint32)
        total, other = (Vector([SparseRows.compress(term)]) for term in terms)
        total.slice(0, len(total)).add(transmit(other))
        assert np.array_equal(bits(total), expected)
        assert np.array_equal(bits(total.slice(5, 131_100)), expected[5:131_100])


def test_a_message_keeps_the_order_of_dense_and_sparse_chunks():
    first, second, dense = matrix([1, 5]), matrix([2, 3]), torch.randn(7)
    vector = Vector([dense[:3], SparseRows.compress(first), dense[3:4], SparseRows.compress(second), dense[4:]])
    expected = torch.cat([dense[:3], first.flatten(), dense[3:4], second.flatten(), dense[4:]])
    assert torch.equal(transmit(vector).flatten(), expected)
    assert len(transmit(Vector([]))) == len(Vector.decode(np.zeros(0, np.uint8))) == 0


def embedding_model():
    words = TensorDataset(torch.arange(8), torch.arange(8))
    return Model([nn.Embedding(ROWS, WIDTH), nn.Linear(WIDTH, ROWS)], nn.CrossEntropyLoss(), words, torch.optim.Adam, 0)


def test_the_sum_of_an_embeddings_gradients_stays_sparse():
    replica, total = Replica(embedding_model()), None
    for lane in range(2):
        replica.forward((0, lane, np.arange(lane, 8, 2, dtype=np.uint32), 0.5), 0, 2, None, False)
        total, _ = replica.backward((0, lane, 0.5), 0, 2, None, total)
    table = total.slice(0, ROWS * WIDTH)
    assert sum(map(len, table.encode())) < 4 * 10 * WIDTH
    assert table.flatten().view(ROWS, WIDTH).any(1).nonzero().flatten().tolist() == list(range(8))
    assert replica.sparse_gradient_bytes() == [4 * ROWS * WIDTH, 0]


def test_received_activations_are_freed_without_a_garbage_collection():
    first, second = Replica(embedding_model()), Replica(embedding_model())
    batch = 0, 0, np.arange(8, dtype=np.uint32), 1.0
    message = np.concatenate(first.forward(batch, 0, 1, None, False).encode())
    gc.disable()
    try:
        second.forward(batch, 1, 2, Vector.decode(message), False)
        message = weakref.ref(message)
        assert message() is not None
        second.backward((0, 0, 1.0), 1, 2, None)
        assert message() is None
    finally:
        gc.enable()


def test_the_norm_for_clipping_does_not_copy_the_gradient():
    gradient = torch.full([1_000_001], 2.0**70)  # the squares overflow float32
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as profiler:
        assert _squared_norm(gradient) == len(gradient) * 2.0**140
        probe = gradient[:100].clone()
    assert max(event.cpu_memory_usage for event in profiler.events()) == probe.nbytes


def test_serializing_a_layer_does_not_copy_its_weights():
    model = embedding_model()
    weight = model.layers[0].weight.detach().numpy()
    assert sum(chunk.nbytes for chunk in Replica(model).serialize(0) if not np.shares_memory(chunk, weight)) < 10_000


def test_optimizer_state_can_be_resized_after_it_was_serialized():
    model = embedding_model()
    replica, history = Replica(model), torch.zeros(3)
    replica._optimizer(0).state[model.layers[0].weight]["history"] = history
    replica.serialize(0)
    assert len(history.resize_(100)) == 100


def test_the_data_plane_thread_gets_no_sparse_chunks():
    plane, total = Mock(), Vector([SparseRows.compress(matrix([1, 2]))])
    DataPlane.send(plane, "peer", b"", total)
    assert sum(map(len, total.encode())) >= 4 * ROWS * WIDTH


def test_the_profile_does_not_count_weights_as_activations():
    (_, linear), _ = profile(embedding_model(), 1, exact=True, is_distributed=False)
    assert 0 < linear.activation_mib < 1 < 4 * linear.parameters / 2**20


def test_repeated_blocks_share_their_times_unless_one_is_much_slower():
    blocks = [LayerProfile("block", cost, 2 * cost, 1, 10, 120) for cost in (9, 10, 15, 50)]
    head = LayerProfile("head", 12, 24, 1, 20, 240)
    assert _pool_repeated_layers([*blocks, head]) == [blocks[1]] * 3 + [blocks[3], head]


def test_update_times_are_proportional_to_the_trainable_weights():
    layers = [nn.Linear(3, 2), nn.Linear(2, 3).requires_grad_(False), nn.Linear(3, 4)]
    small, frozen, large = estimate_update_ms(Model(layers, nn.MSELoss(), [], spot.AdamW().without_compiler, 0))
    assert (frozen, large) == (0, 2 * small)
    for unknown in (torch.optim.SparseAdam, type("Custom", (torch.optim.Adam,), {"step": lambda _: None})):
        assert estimate_update_ms(Model(layers, nn.MSELoss(), [], unknown, 0)) == []


@needs_linux
def test_paging_out_frees_memory_and_keeps_the_values():
    values = torch.arange(1 << 22)
    paged = paged_copy(values).add_(1)
    resident = allocator._resident_bytes()
    page_out([paged, values])
    assert resident - allocator._resident_bytes() > 0.9 * paged.nbytes
    assert torch.equal(paged, torch.arange(1 << 22) + 1)
    assert torch.equal(paged, values + 1)


@needs_linux
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("is_shared", [False, True])
def test_a_forked_process_writes_to_paged_weights_as_to_ordinary_ones(is_shared):
    weights = [paged_copy(torch.ones(1 << 16)).add_(1), torch.full([1 << 16], 2.0)]
    for weight in weights if is_shared else []:
        weight.share_memory_()

    def write():
        for weight in weights:
            weight[:10] += 1
        page_out(weights)
        assert torch.equal(*weights)

    child = multiprocessing.get_context("fork").Process(target=write)
    child.start()
    child.join()
    assert child.exitcode == 0
    assert torch.equal(*weights)
    assert weights[0][0] == 2 + is_shared


@needs_linux
def test_the_file_of_a_paged_tensor_is_released_with_it():
    paged = paged_copy(torch.ones(1 << 16))
    mappings = Path("/proc/self/maps")
    line = next(line for line in mappings.read_text().splitlines() if line.startswith(f"{paged.data_ptr():x}-"))
    file = line.split(maxsplit=3)[3]
    del paged
    assert file not in mappings.read_text()


@needs_linux
@pytest.mark.parametrize("has_disk", [True, False])
def test_loading_weights_does_not_read_the_optimizer_state(has_disk, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path if has_disk else tmp_path / "missing"))
    source, target = layers = [nn.Linear(3000, 3000) for _ in range(2)]
    trained, leader = (Replica(Model([layer], nn.MSELoss(), [], torch.optim.Adam, 0)) for layer in layers)
    source(torch.ones(3000)).sum().backward()
    trained._optimizer(0).step()
    encoded = layer_state(trained, 0)
    allocator.release_free_memory()
    resident = allocator._resident_bytes()
    state = load_on_demand(encoded.data)
    assert (allocator._resident_bytes() - resident < source.weight.nbytes) == has_disk
    del state

    leader.restore_weights(0, encoded)
    assert torch.equal(source.weight, target.weight)
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_weights_stay_in_memory_without_a_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    copy = paged_copy(values := torch.arange(1 << 16))
    assert not is_paged(copy)
    assert torch.equal(copy, values)


@needs_linux
def test_the_heap_is_trimmed_only_near_the_budget(monkeypatch):
    trims = []
    monkeypatch.setattr(allocator, "release_free_memory", lambda: trims.append(True))
    budget = allocator.MemoryBudget(64 << 20)
    budget.trim_if_tight()
    assert not trims
    _weights = paged_copy(torch.ones(12 << 20)).add_(1)
    budget.trim_if_tight()
    assert trims


@pytest.mark.parametrize("differentiates", [False, True])
def test_validation_keeps_activations_only_if_the_loss_needs_them(differentiates):
    model, inputs, is_kept = nn.Linear(4, 300), torch.randn(6, 4), []

    def compute_loss(model, batch):
        hidden = model(batch.requires_grad_())
        output, activation = hidden.sin(), StorageWeakRef(hidden.untyped_storage())
        del hidden
        is_kept.append(not activation.expired())
        if differentiates:
            (output,) = torch.autograd.grad(output, batch, torch.ones_like(output), create_graph=True)
        return 0.5 * output.square().mean()

    result = spot.train(model, dataset=inputs, compute_loss=compute_loss, validation=inputs, micro_batches=2)
    assert is_kept[-1] == differentiates
    assert result.validation_losses == {1: pytest.approx(compute_loss(model, inputs).item(), rel=1e-5)}


def train(folder, validates, **options):
    """Trains the model in a folder. If it `validates` and has a run directory, the second checkpoint fails.

    Returns its state, whether its embedding was paged before and afterward, and the validation loss of each step.
    """
    model, validation, losses = spot.pretrained(folder), sentences(5), {}
    was_paged = is_paged(model.lm_head.weight)
    if os.environ.get("DUNLIN_SPOT_ROLE") != "work":
        model.lm_head.weight.data[:20] *= 2

    def compare(progress):
        losses[progress.step] = progress.validation_loss
        if progress.has_weights:
            assert progress.validation_loss == pytest.approx(model.eval()(**pad(validation)).loss.item(), rel=1e-6)

    def block_checkpoint(progress):
        checkpoints = folder / "run/saved"
        if progress.step == 1:
            checkpoints.rename(folder / "moved")
            checkpoints.touch()
        elif progress.step == 2:
            checkpoints.unlink()
            (folder / "moved").rename(checkpoints)

    if validates:
        callbacks = [compare, block_checkpoint] if "out" in options else [compare]
        options |= {"validation": validation, "validate_every": 1, "callbacks": callbacks}
    steps = 3 if validates else 2
    spot.train(model, dataset=sentences(), collate=pad, global_batch=8, micro_batches=4, steps=steps, **options)
    return model.state_dict(), (was_paged, is_paged(model.lm_head.weight)), losses


@pytest.mark.parametrize(("stages", "leader_copy"), [(2, False), (1, True)])
def test_a_leader_without_a_copy_keeps_pretrained_weights_in_files(tmp_path, stages, leader_copy):
    config = transformers.LlamaConfig(vocab_size=ROWS, tie_word_embeddings=True, **SIZE | {"hidden_size": WIDTH})
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(tmp_path)
    log = launch(__file__, tmp_path, stages, leader_copy, workers=2).stderr
    state, paging, losses = torch.load(tmp_path / "result.pt")
    assert paging == (True, not leader_copy)
    expected_state, _, expected_losses = train(tmp_path, validates=not leader_copy)
    torch.testing.assert_close(state, expected_state, rtol=0, atol=0)
    assert losses == expected_losses | ({} if leader_copy else {2: None})
    assert ("skipped the validation after step 2, because its checkpoint failed" in log) != leader_copy


@needs_linux
@pytest.mark.parametrize("is_ulimit", [False, True])
def test_detected_memory_excludes_what_the_process_uses_besides_its_weights(monkeypatch, is_ulimit):
    limit, mib = 2**40, 2**20
    monkeypatch.setattr(devices, "memory_limit", lambda: 4 * limit if is_ulimit else 2 * limit)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit if is_ulimit else resource.RLIM_INFINITY,) * 2)
    model = Model([nn.Linear(1, 1)], nn.MSELoss(), [], spot.AdamW(), seed=0)

    def remaining_mib():
        return devices.worker_memory_gib(model, workers=2) * 1024

    before, values = remaining_mib(), torch.ones(50 * mib)
    assert before < limit / mib - 50, "PyTorch itself takes more than that"
    assert before - remaining_mib() == pytest.approx(200, abs=70)
    model.layers[0].weight = nn.Parameter(values)
    assert before - remaining_mib() == pytest.approx(0, abs=70)


if __name__ == "__main__":
    root = Path(sys.argv[1])
    settings = {"stages": int(sys.argv[2]), "leader_copy": sys.argv[3] == "True", "out": root / "run", "memory": 0.1}
    torch.save(train(root, not settings["leader_copy"], **settings), root / "result.pt")
