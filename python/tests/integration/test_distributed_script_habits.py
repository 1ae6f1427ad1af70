"""What ordinary scripts do around their training loop, on the `torch.distributed` backend."""

import atexit
import json
import logging
import os
import pickle
import signal
import sys
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from logging.handlers import BufferingHandler
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from dunlin._distributed.__main__ import run
from dunlin._distributed.backend import Backend
from dunlin._distributed.connection import connect
from dunlin._distributed.job import JobFailed
from dunlin._distributed.settings import Settings
from dunlin._parallel.group import Group
from join_support import assert_identical, await_all_ranks, die, launch, launcher_rank, mlp, sgd, train
from test_distributed_backend import (
    batch,
    in_group,
    in_successive_groups,
    kill_rank_1,
    parameters,
    reference,
    train_ddp,
)
from torch import nn
from torch.distributed import _functional_collectives
from torch.distributed._composable import replicate
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import update_bn


def trained(network, steps=6):
    model = DistributedDataParallel(network)
    train(model, sgd(model), map(batch, range(steps)))
    return model


def outer_momentum_of_a_gan(critic_steps):
    models = [DistributedDataParallel(mlp()) for _ in range(2)]
    optimizers = list(map(sgd, models))
    for step, index in enumerate(([0] * critic_steps + [1]) * 4):
        models[1 - index].eval()
        train(models[index].train(), optimizers[index], [batch(step)])
    groups = [optimizer.state_dict()["param_groups"][0] for optimizer in optimizers]
    return [sum(map(torch.norm, group.dunlin_outer_momentum.values())) > 0 for group in groups]


@pytest.mark.parametrize("critic_steps", [1, 3])
def test_diloco_applies_the_outer_step_to_models_that_take_turns_in_evaluation_mode(critic_steps):
    settings = Settings("diloco:8,momentum=0.5")
    assert launch(in_group, settings, outer_momentum_of_a_gan, critic_steps) == [[True, True]] * 2


def evaluate_inside_a_wrapper():
    teacher = DistributedDataParallel(mlp()).requires_grad_(False)
    wrapper = nn.Sequential(network := mlp())
    wrapper.forward, wrapper.head = network.forward, network[2]
    model = trained(wrapper, steps=0)
    network.eval()
    train(model, sgd(model), [batch(0)])
    train(model.train(), sgd(model), map(batch, range(5)))
    network[1].parameters = "hidden by an attribute"
    network[0].eval(), network[1].eval(), teacher.module[0].eval()
    local = parameters(network)
    return local, parameters(network.eval())


def test_eval_on_the_only_trained_module_of_a_model_averages_it():
    local, evaluated = zip(*launch(in_group, Settings("local:4"), evaluate_inside_a_wrapper), strict=True)
    assert not torch.equal(local[0][0], local[1][0])
    assert_identical([[sum(values) / 2 for values in zip(*local, strict=True)], *evaluated])


def evaluate_the_core_in_every_step(trains_in_that_mode):
    model = DistributedDataParallel(nn.Sequential(network := mlp()))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(3):
        network.train(not trains_in_that_mode)
        train(model, optimizer, [batch(step)])
        model.train()
        before = parameters(network)
        network.eval()
    return all(map(torch.equal, before, parameters(network)))


@pytest.mark.parametrize("trains_in_that_mode", [True, False])
def test_a_core_that_is_evaluated_in_every_step_is_not_averaged_in_every_step(trains_in_that_mode):
    assert launch(in_group, Settings("local:4"), evaluate_the_core_in_every_step, trains_in_that_mode) == [True] * 2


def warnings_after_evaluating_the_core_in_every_step(ending):
    model = DistributedDataParallel(nn.Sequential(network := mlp()))
    optimizer = sgd(model)
    for step in range(3):
        train(model.train(), optimizer, [batch(step)])
        network.eval()
    getattr(model, ending)()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        dist.destroy_process_group()
    return sum("averaged nothing" in str(warning.message) for warning in caught)


def test_a_last_evaluation_of_the_local_core_gives_a_warning_even_if_the_average_is_saved():
    scripts = (partial(warnings_after_evaluating_the_core_in_every_step, it) for it in ("train", "state_dict", "eval"))
    assert launch(in_successive_groups, Settings("local:4"), *scripts) == [[1, 1, 0]] * 2


def evaluate_a_core_after_each_epoch(habit):
    wrapper = nn.Sequential(network := mlp())
    wrapper.forward = lambda inputs: network(inputs) * wrapper.scale
    wrapper.scale = nn.Parameter(torch.ones(())) if habit == "temperature" else 1
    wrapper.teacher = mlp() if habit == "teacher" else None
    model = DistributedDataParallel(wrapper, find_unused_parameters=True)
    optimizer = torch.optim.SGD([it for name, it in wrapper.named_parameters() if "teacher" not in name], lr=0.1)
    for steps in (6, 6, 1):
        train(model.train(habit != "stays in evaluation mode"), optimizer, map(batch, range(steps)))
        local = parameters(network)
        (nn.Sequential(*network) if habit == "other container" else network).eval()
    return local, parameters(network)


@pytest.mark.parametrize("habit", ["temperature", "teacher", "stays in evaluation mode", "other container"])
def test_eval_on_a_module_with_nearly_all_trained_weights_averages_the_model(habit):
    results = launch(in_group, Settings("local:4"), evaluate_a_core_after_each_epoch, habit)
    local, evaluated = zip(*results, strict=True)
    assert not torch.equal(local[0][0], local[1][0])
    assert_identical([[sum(values) / 2 for values in zip(*local, strict=True)], *evaluated])


def recompute_statistics():
    """Return the running mean that rank 0 saves after recomputing it, and the actual mean of the layer's input."""
    network, points = trained(mlp(nn.BatchNorm1d(16))).module, batch(0)[0] + 5
    if launcher_rank() > 0:
        return None
    update_bn([points], network)
    return network.state_dict()["1.running_mean"].clone(), network[0](points).mean(0).detach()


def test_statistics_that_rank_0_recomputes_are_saved():
    torch.testing.assert_close(*launch(in_group, Settings("local:4"), recompute_statistics)[0])


def sample_in_training_mode():
    network = trained(mlp(nn.BatchNorm1d(16))).module
    with torch.no_grad():
        network(batch(7)[0])
    return network.state_dict()


def test_statistics_of_a_pass_without_gradients_are_averaged():
    assert_identical(launch(in_group, Settings("local:4"), sample_in_training_mode))


def save_in_a_thread(model):
    with ThreadPoolExecutor() as pool:
        pool.submit(model.state_dict).result()


def save_inside_a_collective(model):
    """Acts like a signal handler that interrupts a barrier."""

    def gather(group, message, original=Group.gather):
        model.state_dict()
        return original(group, message)

    with patch.object(Group, "gather", gather):
        dist.barrier()


def save_without_communicating(save):
    save(trained(mlp()))
    with pytest.warns(RuntimeWarning, match="in another thread or a signal handler before the last average"):
        dist.destroy_process_group()
    return "checked"


def test_a_final_save_that_cannot_request_an_average_gives_a_warning():
    scripts = (partial(save_without_communicating, save) for save in (save_in_a_thread, save_inside_a_collective))
    assert launch(in_successive_groups, Settings("local:4"), *scripts) == [["checked"] * 2] * 2


def warnings_about_a_sum(values_of):
    train_ddp(7, kill_rank_1)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for values in values_of(launcher_rank()):
            dist.all_reduce(values)
    return [str(warning.message).split()[5] for warning in caught]


def ordinary_sums(rank):
    return [torch.tensor([1.0, 0.0, 0.0]), torch.zeros(3), torch.tensor(rank + 1), torch.ones(3000)]


def padded_sums(rank):
    predictions = torch.zeros(3001)
    predictions[rank::3] = 1
    return [torch.tensor([float(rank == 0)]), torch.tensor([0.01 * (rank == 0)]), predictions]


@pytest.mark.parametrize(
    ("values_of", "expected"), [(ordinary_sums, []), (padded_sums, ["sum", "broadcast", "gather"])]
)
def test_a_sum_of_values_that_are_padded_with_zeros_gives_a_warning_after_a_failure(values_of, expected):
    assert launch(in_group, Settings(), warnings_about_a_sum, values_of, ranks=3) == [expected, None, expected]


def test_a_single_survivor_warns_about_a_padded_gather():
    assert launch(in_group, Settings(), warnings_about_a_sum, padded_sums) == [["gather"], None]


def train_in_evaluation_mode():
    train_ddp(9, lambda model, step: kill_rank_1(model.eval(), step))
    logging.getLogger("dunlin").addHandler(handler := BufferingHandler(100))
    dist.destroy_process_group()
    return [record.getMessage() for record in handler.buffer]


def test_batches_are_counted_if_the_model_trains_in_evaluation_mode():
    ((report,),), _ = launch(in_successive_groups, Settings(), train_in_evaluation_mode)
    assert report.endswith("6 of 9 optimizer steps; 3 of its batches were skipped (about 12 of 36 samples)")


def resume_accelerate_without_the_file_of_rank_1(directory):
    from accelerate import Accelerator

    os.environ.update(LOCAL_RANK=str(launcher_rank()), LOCAL_WORLD_SIZE="2")
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
    accelerator.prepare(mlp())
    accelerator.step = 10
    accelerator.save_state(directory)
    dist.barrier()
    (directory / "random_states_1.pkl").unlink(missing_ok=True)
    accelerator.step = 0
    with warnings.catch_warnings(record=True) as caught:
        accelerator.load_state(directory)
    return accelerator.step, sum("lacks the state of rank 1" in str(warning.message) for warning in caught)


def test_accelerate_resumes_its_accumulation_without_the_file_of_a_failed_rank(tmp_path):
    assert launch(in_group, Settings(), resume_accelerate_without_the_file_of_rank_1, tmp_path) == [(10, 0), (10, 1)]


def wait_in_a_patient_group():
    Backend(settings := Settings(), connect(settings))
    await_all_ranks()
    dist.init_process_group(timeout=timedelta(seconds=3))
    patient = dist.new_group(timeout=timedelta(hours=1))
    time.sleep(6 * (launcher_rank() == 0))
    ranks = _functional_collectives.all_gather_tensor(torch.tensor([launcher_rank()]), 0, patient).tolist()
    dist.destroy_process_group()
    return ranks


def test_a_new_group_has_its_own_timeout():
    assert launch(wait_in_a_patient_group) == [[0, 1]] * 2


SETUP = """
import atexit, functools, pickle, signal, sys
import torch.distributed as dist
from test_distributed_backend import launcher_rank, train_ddp

class Config:
    pass

dist.init_process_group()
"""

SAVES_AT_EXIT = """
@atexit.register
def save():
    global saved
    dist.barrier()
    saved = pickle.dumps(Config())
    dist.destroy_process_group()

train_ddp(2)
"""

EXITS_ON_A_SIGNAL = """
def save(*_):
    global saved
    saved = pickle.dumps(Config())
    sys.exit(0)

signal.signal(signal.SIGTERM, functools.partial(save, "an argument"))
train_ddp(2 + launcher_rank(), end=lambda _: signal.raise_signal(signal.SIGTERM))
"""


def run_with_exit_handlers(script):
    atexit._clear()
    run('{"strategy": "local:4"}', [str(script)])
    atexit._run_exitfuncs()
    return type(pickle.loads(sys.modules["__main__"].saved)).__name__


@pytest.mark.parametrize("source", [SAVES_AT_EXIT, EXITS_ON_A_SIGNAL], ids=["exit", "signal"])
def test_a_script_may_save_and_end_in_a_handler(tmp_path, source):
    (script := tmp_path / "script.py").write_text(SETUP + source)
    assert launch(run_with_exit_handlers, script) == ["Config"] * 2


FAILS_TO_SAVE = """
def save(model):
    try:
        if launcher_rank() == 0 and is_early:
            raise OSError("upload failed")
    finally:
        dist.destroy_process_group()
    if launcher_rank() == 0:
        raise OSError("upload failed")

train_ddp(6, end=save)
"""


def error_of(script):
    try:
        run(json.dumps({"strategy": "local:4", "state_dir": str(script.parent)}), [str(script)])
    except OSError as error:
        return str(error)
    return "none"


@pytest.mark.parametrize("is_early", [True, False])
def test_state_is_saved_if_rank_0_fails_after_the_last_collective(tmp_path, is_early):
    (script := tmp_path / "script.py").write_text(f"{SETUP}is_early = {is_early}{FAILS_TO_SAVE}")
    assert launch(error_of, script, ranks=3) == ["upload failed", "none", "none"]
    (state,) = map(torch.load, tmp_path.glob("dunlin-state-*"))
    assert state["steps"] == 6
    torch.testing.assert_close(list(state["models"][0].values()), reference(6, interval=4))


RAISES_AFTER_A_FAILURE = """
from test_distributed_backend import await_all_ranks, kill_rank_1

train_ddp(8, kill_rank_1)
await_all_ranks("end", killed=1)
raise OSError("no file")
"""


def test_state_is_saved_if_all_survivors_raise_after_a_failure(tmp_path):
    (script := tmp_path / "script.py").write_text(SETUP + RAISES_AFTER_A_FAILURE)
    assert launch(error_of, script, ranks=3) == ["no file", None, "no file"]
    (state,) = map(torch.load, tmp_path.glob("dunlin-state-*"))
    torch.testing.assert_close(list(state["models"][0].values()), reference(8, interval=4, failed_at=6))


def handle_a_signal_in_a_collective(directory, action):
    """Rank 1 receives the signal between the headers and the values of a sum."""

    def interrupted_sum(group, values, original=Group.sum):
        if launcher_rank() == 1:
            signal.raise_signal(signal.SIGTERM)
        original(group, values)

    def handle(*_):
        if action == "barrier":
            dist.barrier()
        if action == "destroy":
            dist.destroy_process_group()
        sys.exit(0)

    backend = Backend(settings := Settings(state_dir=directory), connect(settings))
    dist.init_process_group()
    signal.signal(signal.SIGTERM, handle)
    values = torch.full([2000], launcher_rank() + 1.0)
    try:
        with patch.object(Group, "sum", interrupted_sum):
            dist.all_reduce(values)
    except JobFailed as error:
        return str(error)
    except SystemExit:
        values.zero_()
    backend.finish()
    return values.unique().tolist()


@pytest.mark.parametrize("action", ["barrier", "destroy", "exit"])
def test_a_signal_handler_cannot_mix_its_messages_with_those_of_a_collective(tmp_path, action):
    survivor, signaled = launch(handle_a_signal_in_a_collective, tmp_path, action)
    assert survivor == [2]  # Its own value, scaled up to the world size.
    assert "a signal handler has started barrier()" in signaled if action == "barrier" else signaled == [0]


def end_unevenly_in_a_function_that_is_also_a_handler(settings):
    def clean_up(*_):
        dist.destroy_process_group()

    Backend(settings, connect(settings))
    dist.init_process_group()
    signal.signal(signal.SIGTERM, clean_up)
    train_ddp(2 + launcher_rank())
    with pytest.raises(JobFailed, match="equally many optimizer steps"):
        clean_up()
    return "checked"


def test_unequal_steps_are_an_error_without_a_signal(tmp_path):
    settings = Settings("local:4", state_dir=tmp_path)
    assert launch(end_unevenly_in_a_function_that_is_also_a_handler, settings) == ["checked"] * 2


def change_one_weight_in(changed_steps):
    """Train for ten steps, and wrap another model. Return the weights before and after that, and the warnings."""
    model = DistributedDataParallel(mlp())
    optimizer = sgd(model)
    for step in range(10):
        train(model, optimizer, [batch(step)])
        if step in changed_steps:
            model.module[0].weight.data[0] = 0
    own = parameters(model)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        DistributedDataParallel(mlp())
    return own, parameters(model), "".join(str(warning.message) for warning in caught)


def test_a_constraint_that_skips_some_steps_is_averaged():
    results = launch(in_group, Settings("local:4"), change_one_weight_in, {0, 3, 9})
    own, averaged, messages = zip(*results, strict=True)
    assert_identical(averaged)
    torch.testing.assert_close(averaged[0], [(first + second) / 2 for first, second in zip(*own, strict=True)])
    assert messages == ("", "")


def test_an_unaveraged_weight_is_reported_when_another_model_is_wrapped():
    for _, _, message in launch(in_group, Settings("local:4"), change_one_weight_in, {9}):
        assert "changed parameter 0.weight after the last optimizer step" in message


def swap_one_weight_after_changes_in(changed_steps):
    """Train for ten steps, and evaluate with another weight. Return the final weights and the warnings."""
    model = DistributedDataParallel(mlp())
    optimizer, weight = sgd(model), model.module[0].weight.data
    for step in range(10):
        train(model, optimizer, [batch(step)])
        if step in changed_steps:
            weight[0] = 0
    backup = weight.clone()
    weight.fill_(0.5)
    model.eval()
    weight.copy_(backup)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        DistributedDataParallel(mlp())
    return parameters(model), "".join(str(warning.message) for warning in caught)


def test_a_swap_is_not_taken_for_a_constraint_because_of_one_earlier_load():
    final, messages = zip(*launch(in_group, Settings("local:4"), swap_one_weight_after_changes_in, {3}), strict=True)
    assert_identical(final)
    assert messages == ("", "")


def test_a_swap_that_was_taken_for_a_constraint_is_reported():
    for _, message in launch(in_group, Settings("local:4"), swap_one_weight_after_changes_in, {0, 3}):
        assert "changed parameter 0.weight after the last optimizer step" in message


def train_and_save(wrap):
    model = wrap(network := mlp())
    train(model, sgd(model), map(batch, range(6)))
    return {name: value.clone() for name, value in network.state_dict().items()}


@pytest.mark.parametrize("strategy", ["allreduce", "local:4", "diloco:4"])
def test_replicate_gives_the_result_of_ddp(strategy):
    expected = launch(in_group, Settings(strategy), train_and_save, DistributedDataParallel)
    assert_identical(expected + launch(in_group, Settings(strategy), train_and_save, replicate))


def kill_rank_0_with_replicate():
    model = replicate(mlp(nn.BatchNorm1d(16)))
    optimizer = sgd(model)
    train(model, optimizer, map(batch, range(3)))
    await_all_ranks()
    if launcher_rank() == 0:
        die()
    train(model, optimizer, [batch(3)])


def test_the_saved_state_of_replicate_has_the_names_and_buffers_of_the_model(tmp_path):
    launch(in_group, Settings(state_dir=tmp_path), kill_rank_0_with_replicate, may_fail=True)
    (state,) = map(torch.load, tmp_path.iterdir())
    assert list(state["models"][0]) == list(mlp(nn.BatchNorm1d(16)).state_dict())


def load_on_rank_0():
    model = DistributedDataParallel(mlp(), process_group=dist.new_group([1, 0]))
    state = {name: value + 1 for name, value in mlp().state_dict().items()} if dist.get_rank() == 0 else {}
    set_model_state_dict(model, state, options=StateDictOptions(full_state_dict=True, broadcast_from_rank0=True))
    return parameters(model)


def test_a_checkpoint_is_broadcast_from_rank_0():
    assert_identical(launch(in_group, Settings(), load_on_rank_0) + launch(in_group, None, load_on_rank_0))
