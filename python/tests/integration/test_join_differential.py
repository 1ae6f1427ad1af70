"""Random combinations of training features must give the result of one process, or of DistributedDataParallel."""

import copy
import os
import pickle
import random
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import patch

import dunlin
import pytest
import torch
from device import DEVICE
from dunlin._parallel import flat_parameters
from join_support import REMOTE, SingleProcess, assert_identical, classification, launch, launcher_rank, mlp, sgd, train
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Subset, TensorDataset

CASES = 300 if os.environ.get("DUNLIN_TESTS") == "long" else 30
GLOBAL_BATCH = 12
FEATURES = ["clip", "no_sync", "tied", "routed", "scheduler", "validation", "keep_grads", "ema", "penalty", "closure"]
FEATURES += ["two_optimizers", "new_optimizer", "drop_last", "scaler"]
# DDP does not support these features, so they are compared with a single process.
SINGLE_PROCESS_FEATURES = ["unfreeze", "two_joins", "sparse", "reentrant", "temperature"]
# These features depend on how a batch is split, so they are compared with DDP.
DDP_FEATURES = ["batch_norm", "dropout", "autocast", "spectral_norm"]


def draw_case(seed, against_ddp):
    rng = random.Random(seed)
    allowed = FEATURES + (DDP_FEATURES if against_ddp else SINGLE_PROCESS_FEATURES)
    names = FEATURES + DDP_FEATURES + SINGLE_PROCESS_FEATURES
    case = SimpleNamespace(seed=seed, **{name: rng.random() < 0.4 and name in allowed for name in names})
    case.samples = 48 if against_ddp else rng.choice([48, 49, 50, 53, 59])
    case.accumulate = rng.choice([1, 1, 2, 3])
    case.checkpoint = rng.random() < 0.4
    case.dtype = torch.float32 if case.autocast else rng.choice([torch.float32, torch.float64])
    # Adam amplifies the rounding errors of gradients near zero.
    case.adam = case.dtype == torch.float64 and not case.sparse and rng.random() < 0.6
    case.tied &= not case.sparse
    case.closure &= not case.scaler
    return case


class Model(nn.Module):
    """A model with the layers that a case asks for."""

    def __init__(self, case):
        super().__init__()
        self.case = case
        self.embedding = nn.Embedding(10, 8, sparse=case.sparse)
        self.norm = nn.BatchNorm1d(8) if case.batch_norm else nn.LayerNorm(8)
        self.block = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Dropout(0.2 * case.dropout))
        self.expert, self.unused, self.head = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 10)
        if case.tied:
            self.head.weight = self.embedding.weight
        elif case.spectral_norm:
            nn.utils.spectral_norm(self.head)

    def forward(self, tokens):
        """Return logits. The block runs twice, and the expert only in batches that need it."""
        hidden = self.norm(self.embedding(tokens).mean(1))
        for _ in range(2):
            if self.case.checkpoint and torch.is_grad_enabled():
                hidden = checkpoint(self.block, hidden, use_reentrant=self.case.reentrant)
            else:
                hidden = self.block(hidden)
        if self.case.routed and (chosen := tokens[:, :1] == 0).any():
            hidden = hidden + chosen * self.expert(hidden)
        return self.head(hidden)


class Ddp(SingleProcess):
    """DistributedDataParallel behind the interface of `dunlin.join`."""

    def __init__(self, model, _):
        self.rank, self.size = torch.distributed.get_rank(), torch.distributed.get_world_size()
        self.forward = DistributedDataParallel(model, find_unused_parameters=True)
        self.no_sync = self.forward.no_sync

    def loader(self, data, batch, **options):
        """Return this rank's contiguous part of each global batch."""
        local = [index for index in range(len(data)) if index // batch % self.size == self.rank]
        return DataLoader(Subset(data, local), batch, **options)


def make_optimizers(case, parameters):
    parts = [parameters[:3], parameters[3:]] if case.two_optimizers else [parameters]
    if case.adam:
        return [torch.optim.AdamW(part, lr=0.01, eps=1e-5, weight_decay=0.1) for part in parts]
    return [torch.optim.SGD(part, lr=0.03, momentum=0.5, weight_decay=0 if case.sparse else 0.1) for part in parts]


def run_case(case, join):
    torch.manual_seed(case.seed)
    data = TensorDataset(torch.randint(10, (case.samples, 3)), torch.randint(10, (case.samples,)))
    torch.manual_seed(case.seed + launcher_rank())
    model = Model(case).to(DEVICE, case.dtype)
    temperature = nn.Parameter(torch.ones((), dtype=case.dtype, device=DEVICE), requires_grad=case.temperature)
    parameters = [temperature, *model.parameters()]
    model.block.requires_grad_(not case.unfreeze)
    optimizers = make_optimizers(case, parameters)
    layers = nn.ModuleList(model.children())
    flocks = [join(part, optimizers[0]) for part in ([layers[:2], layers[2:]] if case.two_joins else [model])]
    flock = flocks[0]
    forward = getattr(flock, "forward", model)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.9 if case.scheduler else 1)
    scaler = torch.amp.GradScaler(DEVICE, init_scale=64, growth_interval=3, enabled=case.scaler)
    ema = pickle.loads(pickle.dumps(copy.deepcopy(model.block)))
    loader = flock.loader(data, GLOBAL_BATCH // flock.size, shuffle=False, drop_last=case.drop_last)

    def backward(tokens, labels, is_last):
        with ExitStack() as stack:
            for joined in flocks if case.no_sync and not is_last else []:
                stack.enter_context(joined.no_sync())
            with torch.autocast(DEVICE, torch.bfloat16, enabled=case.autocast):
                loss = cross_entropy(forward(tokens.to(DEVICE)) * temperature, labels.to(DEVICE))
            if case.penalty:
                loss = loss + 0.01 * model.norm.weight.square().sum()
            scaler.scale(loss / case.accumulate).backward()
        if is_last and case.clip:
            for optimizer in optimizers:
                scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(parameters[2:], 0.3)

    for epoch in range(2):
        for count, batch in enumerate(loader, 1):
            if count % case.accumulate and count < len(loader):
                backward(*batch, is_last=False)
                continue
            if case.closure:
                optimizers[0].step(lambda batch=batch: backward(*batch, is_last=True))
            else:
                backward(*batch, is_last=True)
            for optimizer in optimizers[case.closure :]:
                scaler.step(optimizer)
            for optimizer in optimizers:
                optimizer.zero_grad(set_to_none=not case.keep_grads)
            scaler.update()
            scheduler.step()
            with torch.no_grad():
                for average, parameter in zip(ema.parameters(), model.block.parameters(), strict=True):
                    average.lerp_(parameter, 0.1 * case.ema)
                if case.validation and flock.rank == 0:
                    for tokens, _ in flock.loader(data, 20, shuffle=False):
                        model.eval()(tokens.to(DEVICE))
                    model.train()
        model.block.requires_grad_(True)
        if case.new_optimizer and epoch == 0:
            optimizers = make_optimizers(case, parameters)
    for joined in flocks:
        joined.leave()
    return {**model.state_dict(), **ema.state_dict(), "temperature": temperature.detach()}


def run_cases(cases, join):
    if join is Ddp:
        torch.distributed.init_process_group("gloo")
    return [run_case(case, join) for case in cases]


def compare(cases, results, references):
    for case, reference, *replicas in zip(cases, references, *results, strict=True):
        tolerance = 1e-11 if case.dtype == torch.float64 else 1e-5
        torch.testing.assert_close(
            replicas[0], reference, rtol=0, atol=tolerance, msg=lambda text, case=case: f"{case}\n{text}"
        )
        assert_identical(replicas)


@pytest.mark.parametrize(("ranks", "address"), [(2, REMOTE), (3, "127.0.0.1")])
def test_random_scripts_match_a_single_process(ranks, address):
    cases = [draw_case(1000 * ranks + index, against_ddp=False) for index in range(CASES)]
    results = launch(run_cases, cases, dunlin.join, ranks=ranks, address=address)
    compare(cases, results, run_cases(cases, SingleProcess))


def test_random_scripts_match_ddp():
    cases = [draw_case(seed, against_ddp=True) for seed in range(CASES)]
    compare(cases, launch(run_cases, cases, dunlin.join), launch(run_cases, cases, Ddp)[0])


def average_with_the_copy_on(device):
    """Train through a load, a mean between two averages and a partial last interval, with each kind of local SGD."""
    states = []
    with patch.object(flat_parameters, "_gpu_with_room", return_value=device):
        for strategy, transfer in [("local:3", "f32"), ("local:3", "f16"), ("diloco:3,momentum=0.5", "f32")]:
            optimizer = sgd(model := mlp())
            flock = dunlin.join(model, optimizer, strategy, transfer=transfer)
            states.append(initial := copy.deepcopy(model.state_dict()))
            for step, batch in enumerate(flock.loader(classification(112), 4)):
                if step == 7:
                    model.load_state_dict(initial)
                train(model, optimizer, [batch])
                if step == 3:
                    flock.mean()
                states.append(copy.deepcopy(model.state_dict()))
            flock.leave()
            states.append(model.state_dict())
    return states


def test_local_sgd_gives_the_same_result_if_its_copy_stays_on_the_device():
    assert_identical([launch(average_with_the_copy_on, device) for device in (None, torch.device(DEVICE))])
