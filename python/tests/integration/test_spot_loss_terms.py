"""Losses whose errors a comparison at startup can miss: with padding, under autocast, in a warmup or in validation."""

import copy
import json
import random
import sys
from dataclasses import replace
from functools import partial

import pytest
import torch
from dunlin import spot
from dunlin._spot import step_loss
from dunlin._spot import validation as validation_module
from dunlin._spot.comparison_mode import ComparisonMode
from dunlin._spot.loss_monitor import Coverage, LossMonitor
from dunlin._spot.loss_policy import LossPolicy
from dunlin._spot.loss_terms import trace
from dunlin._spot.normalization import UnalignedTerms, first_attempt, global_factors
from spot_support import assert_matches_plain, classifier, launch, ledger
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

pytestmark = pytest.mark.filterwarnings("error:.*could not (be )?compare")

LONG_RUN = {"steps": 10_000, "save_every": 0.01}
ONES = torch.ones(3, dtype=torch.long)
#: The arguments of each loss function, given positive values of shape (3, 5, 7).
ARGUMENTS = {
    **dict.fromkeys(
        ["binary_cross_entropy", "binary_cross_entropy_with_logits", "cross_entropy", "multilabel_soft_margin_loss"],
        lambda x: (x, x / 2),
    ),
    **dict.fromkeys(["hinge_embedding_loss", "soft_margin_loss"], lambda x: (x, torch.ones_like(x))),
    **dict.fromkeys(
        ["huber_loss", "kl_div", "l1_loss", "mse_loss", "poisson_nll_loss", "smooth_l1_loss"], lambda x: (x[:1], x / 2)
    ),
    **dict.fromkeys(
        ["gaussian_nll_loss", "margin_ranking_loss", "triplet_margin_loss", "triplet_margin_with_distance_loss"],
        lambda x: (x, 2 * x, x + 0.1),
    ),
    "cosine_embedding_loss": lambda x: (x[:, 0], x[:, 1], ONES),
    "ctc_loss": lambda x: (x.transpose(0, 1).log_softmax(2), ONES, 4 * ONES, ONES),
    "multi_margin_loss": lambda x: (x[:, 0], ONES),
    "multilabel_margin_loss": lambda x: (x[:, 0], ONES[:, None].repeat(1, 7)),
    "nll_loss": lambda x: (x[:, 0], torch.tensor([1, -100, 2])),
}


@pytest.mark.filterwarnings("ignore:Using a target size", "ignore:reduction")
@pytest.mark.parametrize(
    ("name", "reduction"),
    [
        *((name, "mean") for name in sorted({*ARGUMENTS, *(name for name in dir(F) if name.endswith("_loss"))})),
        ("kl_div", "batchmean"),
    ],
)
def test_the_denominator_is_that_of_pytorch(name, reduction):
    torch.manual_seed(0)
    loss = partial(getattr(F, name), *ARGUMENTS[name](torch.rand(3, 5, 7, requires_grad=True)))
    mean, [(term, _, _)] = trace(partial(loss, reduction=reduction), 3)
    assert term.size == pytest.approx((loss(reduction="sum") / mean).item(), rel=1e-5)


def test_padding_does_not_weight_a_ctc_loss():
    def collate(samples):
        return nn.utils.rnn.pad_sequence(samples), torch.tensor([len(sample) for sample in samples])

    def ctc(model, batch):
        ones = torch.ones_like(batch[1])
        return F.ctc_loss(model(batch[0]).log_softmax(2), ones, batch[1], ones)

    model = classifier().model
    data, plain = [torch.randn(2 if index < 2 else 9, 6) for index in range(16)], copy.deepcopy(model)
    options = {"optimizer": spot.SGD(lr=0.1), "shuffle": False, "validation": data}
    result = spot.train(model, dataset=data, collate=collate, compute_loss=ctc, **options)
    ctc(plain, collate(data)).backward()
    torch.optim.SGD(plain.parameters(), lr=0.1).step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert result.validation_losses == pytest.approx({1: ctc(plain, collate(data)).item()}, rel=1e-5)


def test_a_mean_over_padding_is_rejected_although_most_samples_have_the_full_length():
    data = [torch.randn(9 if index % 8 else 2, 6) for index in range(64)]
    with pytest.raises(ValueError, match="pad all samples to one length"):
        classifier(loss=None).train(
            data=data, collate=nn.utils.rnn.pad_sequence, compute_loss=lambda model, x: model(x).square().mean()
        )


def contrastive(output, _target):
    return F.cross_entropy(output @ output.T, torch.arange(len(output)))


@pytest.mark.parametrize("micro_batches", [1, 5, 12])
@pytest.mark.parametrize("loss", [contrastive, nn.CrossEntropyLoss(reduction="sum")])
def test_validation_evaluates_other_losses_on_global_batches(loss, micro_batches):
    program, seen = classifier(loss=loss, micro_batches=micro_batches), []
    program.train(validation=program.data, callbacks=[seen.append])
    total = sum(len(y) * loss(program.model(x), y).item() for x, y in DataLoader(program.data, program.global_batch))
    assert seen[-1].validation_loss == pytest.approx(total / len(program.data), rel=1e-5)


def masked(x, y):
    return F.cross_entropy(x, y, ignore_index=0)


def as_number(x, y):
    return torch.tensor(masked(x.detach(), y).item())


def masked_ratio(x, y):
    losses = F.cross_entropy(x, y, reduction="none")
    mask = (y > 0).type_as(losses)
    total = (losses * mask).sum()
    total /= mask.sum()
    return (total + 0.1 * x.square().mean()).detach().cpu()


def assigned_terms(x, y):
    terms = torch.zeros(3)
    terms[0] += masked(x, y).nan_to_num().type_as(x)
    terms[1] = x.square().mean()
    return (terms.sum() + terms[0]).data


def f1_score(x, y):
    found, expected = x[:, 0] > 0, y > 1
    return 2 * (found & expected).sum() / (found.sum() + expected.sum()).clamp(min=1)


def validated(evaluate, micro_batches=4, labels=None):
    """Returns the validation loss of a script that returns `evaluate` in evaluation mode, and its batches' outputs."""
    program, seen = classifier(loss=None, micro_batches=micro_batches), []
    x, y = program.data[:30]
    y = torch.where(torch.arange(30) < 3, 0, y) if labels is None else labels

    def compute_loss(model, batch):
        return (masked if model.training else evaluate)(model(batch[0]), batch[1])

    options = {"validation": list(zip(x, y, strict=True)), "callbacks": [seen.append]}
    program.train(compute_loss=compute_loss, split=False, steps=1, **options)
    return seen[-1].validation_loss, list(zip(program.model(x).split(12), y.split(12), strict=True))


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("micro_batches", [1, 4])
@pytest.mark.parametrize(
    "evaluate",
    [
        as_number,
        lambda x, y: masked(x.detach(), y).exp_(),
        lambda x, y: F.cross_entropy(x.detach(), y, reduction="sum"),
        f1_score,
        contrastive,
        lambda x, y: masked(x, y).exp(),
        lambda x, y: masked(x, y) + f1_score(x, y),
        lambda x, y: F.cross_entropy(x, y, ignore_index=0, reduction="sum"),
    ],
)
def test_another_function_in_evaluation_mode_is_averaged_over_global_batches(evaluate, micro_batches):
    found, batches = validated(evaluate, micro_batches)
    assert found == pytest.approx(sum(len(y) * evaluate(x, y).item() for x, y in batches) / 30, rel=1e-5)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "evaluate", [lambda x, y: 1 - x[y > 1].sigmoid().mean(), lambda x, y: masked(x.detach(), y) + x.square().mean()]
)
def test_another_mean_in_evaluation_mode_covers_the_whole_dataset(evaluate):
    found, batches = validated(evaluate)
    assert found == pytest.approx(evaluate(*map(torch.cat, zip(*batches, strict=True))).item(), rel=1e-5)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode, torch.enable_grad])
@pytest.mark.parametrize("evaluate", [masked_ratio, assigned_terms, lambda x, y: masked(x, y).detach()])
def test_a_mean_without_a_gradient_covers_the_whole_dataset(evaluate, mode):
    @mode()
    def collecting(x, y):
        collected.append(evaluate(x, y))
        return collected[-1]

    collected = []
    found, batches = validated(collecting)
    assert found == pytest.approx(evaluate(*map(torch.cat, zip(*batches, strict=True))).item(), rel=1e-5)
    assert not any(loss.requires_grad for loss in collected)


@pytest.mark.filterwarnings("error")
def test_validation_warns_if_it_needs_global_batches_that_are_too_large(monkeypatch):
    def accuracy(x, y):
        return (x.argmax(1) == y).float().mean()

    monkeypatch.setattr(validation_module, "_MAX_INTERMEDIATE_ELEMENTS", 50)
    with pytest.warns(UserWarning, match="average over batches of 3 samples.*it is a function of the whole batch"):
        validated(lambda x, y: masked(x, y).exp())
    found, batches = validated(accuracy)
    assert found == pytest.approx(accuracy(*map(torch.cat, zip(*batches, strict=True))).item())


def test_validation_names_a_batch_without_labels_or_a_gradient():
    with pytest.warns(UserWarning, match="NaN because of samples 24 to 29"):
        validated(as_number, labels=(torch.arange(30) < 24).long())


@pytest.mark.parametrize(
    "evaluate", [masked, masked_ratio, f1_score, lambda x, y: masked(x, y) + x.norm() ** 2 / len(x)]
)
def test_metrics_count_each_validation_sample_once(evaluate):
    labels = []
    _, batches = validated(lambda x, y: labels.extend(y.tolist()) or evaluate(x, y))
    assert labels == torch.cat([y for _, y in batches]).tolist()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("draw", [torch.bernoulli, lambda p: torch.rand(p.shape) < p])
def test_a_random_mask_does_not_select_padding(draw):
    batches = []

    def collate(samples):
        x = nn.utils.rnn.pad_sequence(samples, batch_first=True)
        batches.append((x, draw(0.5 * x.any(2)).bool()))
        return batches[-1]

    def compute_loss(model, batch):
        return model(batch[0])[batch[1]].exp().mean()

    program, plain = classifier(loss=None, micro_batches=3), classifier().model
    data = [torch.randn(2 + index, 6) for index in range(12)]
    losses = program.train(data=data, collate=collate, compute_loss=compute_loss, split=False)
    selected = torch.cat([x[mask] for x, mask in batches[-3:]])
    assert losses == pytest.approx([plain(selected).exp().mean().item()], rel=1e-5)


@pytest.mark.parametrize(
    ("draw", "expected"),
    [
        (torch.bernoulli, [0, 1]),
        (lambda p: torch.bernoulli(input=p, out=p), [0, 1]),
        (lambda p: torch.ones(2).bernoulli_(p), [0, 1]),
        (lambda p: p.bernoulli_(), [1, 1]),
        (lambda p: p.bernoulli(p=0.0), [0, 0]),
        (lambda p: p.uniform_(2, 6), [5, 5]),
        (lambda p: nn.init.uniform_(p, -4, 0), [-1, -1]),
        (lambda p: p.normal_(1, std=4), [4, 4]),
        (lambda p: torch.normal(2 * p, 8 * p), [0, 4]),
    ],
)
def test_noise_is_replaced_with_a_possible_value_except_in_fingerprints(draw, expected):
    with ComparisonMode(keeps_support=True).active():
        assert draw(torch.tensor([0, 0.5])).tolist() == expected
    with ComparisonMode().active():
        assert draw(torch.tensor([0, 0.5])).tolist() in ([1, 1], [0.75, 0.75])


def assert_ordinary_model_matches_plain(make):
    assert_matches_plain(make, loss_atol=0, state_rtol=1.3e-6, split=False)


def sums_means_and_a_penalty(model, x, y):
    total = 0.1 * F.cross_entropy(x, y, reduction="sum")
    total += F.cross_entropy(-x, y % 3, ignore_index=2)
    total += x.abs().sum() / len(x)
    total += 0.01 * x.square().sum()
    return total + 0.01 * model[0].weight.square().sum()


def loop_of_means(_, x, y):
    return sum(0.1 * F.cross_entropy(*sample) for sample in zip(x, y, strict=True))


def learned_weight(model, x, y):
    return F.cross_entropy(x, y, ignore_index=0) * model[0].bias[0].exp() + x.square().mean()


def skipped_tasks(_, x, y):
    return sum(x[y == task, task].exp().mean() for task in range(4) if (y == task).any())


def skipped_tasks_and_a_later_term(_, x, y):
    total = 0
    for task in range(4):
        if len(selected := x[y == task, task]) == 0:
            continue
        total += selected.exp().mean()
    for label in y:
        assert label >= 0
    return total + F.cross_entropy(x, y, ignore_index=0)


def chunk_sums(x, y, skips=False):
    sums = []
    for logits, labels in zip(x.split(2), y.split(2), strict=True):
        if skips and not labels.any():
            continue
        sums.append(F.cross_entropy(logits, labels, ignore_index=0, reduction="sum"))
    return sums


def first_chunk_apart(x, y):
    total = F.cross_entropy(x[:2], y[:2], ignore_index=0, reduction="sum")
    if len(y) > 2:
        total += F.cross_entropy(x[2:], y[2:], ignore_index=0, reduction="sum")
    return total / (y > 0).sum()


def optional_sum(x, y):
    count = (y > 0).sum()
    extra = 0.1 * x[y == 3].square().sum() / count if (y == 3).any() else 0
    return extra + F.cross_entropy(x, y, ignore_index=0, reduction="sum") / count


@pytest.mark.parametrize(
    "loss",
    [
        lambda x, y: sum(chunk_sums(x, y)) / (y > 0).sum(),
        lambda x, y: sum(chunk_sums(x, y, skips=True)) / (y > 0).sum().clamp(min=1),
        lambda x, y: torch.stack(chunk_sums(x, y)).sum() / max(int((y > 0).sum()), 1),
        lambda x, y: sum(part / count for count in [(y > 0).sum()] for part in chunk_sums(x, y)) + x.square().mean(),
        lambda x, y: sum(part / count for count in [(y > 0).sum()] for part in chunk_sums(x, y, skips=True)) + x.mean(),
        lambda x, y: sum(part / (y > 0).sum() for part in chunk_sums(x, y)),
        lambda x, y: sum(part / count for count in [max(int((y > 0).sum()), 1)] for part in chunk_sums(x, y)),
        lambda x, y: sum(sum(chunk_sums(x, labels)) / (labels > 0).sum() for labels in (y, y // 2)),
        first_chunk_apart,
        optional_sum,
    ],
)
def test_a_mean_over_tokens_may_be_summed_in_chunks(loss):
    assert_ordinary_model_matches_plain(partial(classifier, loss=loss))


def traced_lanes(loss, labels):
    batches = [(torch.ones(len(y), 4, requires_grad=True), torch.tensor(y)) for y in labels]
    return [first_attempt(partial(loss, x, y), len(y), 1 / len(labels))[1] for x, y in batches]


def learned_factors(loss, labels):
    [unsplit] = traced_lanes(loss, [[label for batch in labels for label in batch]])
    return global_factors(traced_lanes(loss, labels), LossPolicy().learned_from(unsplit.terms))


def test_micro_batches_need_no_chunk_in_common():
    labels = [[1, 0, 0, 0], [0, 0, 1, 2]]
    assert learned_factors(lambda x, y: sum(chunk_sums(x, y, skips=True)) / y.sum(), labels) == [[0.5], [1.5]]


@pytest.mark.parametrize(
    "loss",
    [
        lambda x, _: sum(row.sum() / (row > 0).sum() for row in x) / len(x),
        lambda x, _: sum(row.sum() / int((row > 0).sum()) for row in x) / len(x),
        lambda x, _: (torch.stack([row.sum() for row in x]) / torch.stack([(row > 0).sum() for row in x])).mean(),
    ],
)
def test_means_per_sample_are_not_chunks_even_if_their_counts_agree(loss):
    with pytest.raises(UnalignedTerms):
        learned_factors(loss, [[1, 1], [1, 1, 1]])


@pytest.mark.parametrize(
    "combine",
    [
        lambda sums, counts: sum(total / count for total, count in zip(sums, counts, strict=True)),
        lambda sums, counts: sum([total / int(count) for total, count in zip(sums, counts, strict=True)]),
        lambda sums, counts: sum(map(torch.div, sums, counts)),
        lambda sums, counts: sum(map(lambda total, count: total / count, sums, counts)),
        lambda sums, counts: (torch.stack(sums) / torch.stack(counts)).sum(),
    ],
)
def test_tasks_are_not_chunks_even_if_each_micro_batch_has_only_one(combine):
    def loss(x, y):
        parts = [(x[y == task].sum(), (y == task).sum()) for task in range(2) if (y == task).any()]
        return combine(*zip(*parts, strict=True))

    assert learned_factors(loss, [[0, 0], [1, 1]]) == [[2], [2]]


def test_tasks_are_not_chunks_even_if_one_line_divides_them():
    def loss(x, y):
        sums = [x[y == task].sum() if (y == task).any() else 0 for task in range(2)]
        counts = [(y == task).sum().clamp(min=1) for task in range(2)]
        return sums[0] / counts[0] + sums[1] / counts[1]

    assert learned_factors(loss, [[0, 0], [1, 1]]) == [[2], [2]]


def test_tasks_are_not_chunks_even_if_map_computes_them():
    def task_loss(x, y, task):
        return x[y == task].sum() / (y == task).sum() if (y == task).any() else 0

    factors = learned_factors(lambda x, y: sum(map(partial(task_loss, x, y), range(2))), [[0, 0], [1, 1]])
    assert factors == [[2], [2]]


def weighted_classes(x, y):
    return sum((1 + task) * x[y == task, task].exp().sum() for task in range(4) if (y == task).any()) / (y + 1).sum()


def independent_tasks(x, y):
    total = x.square().mean()
    if (y == 1).any():
        total += x[y == 1].exp().sum() / (y == 1).sum()
    if (y == 2).any():
        total += F.cross_entropy(x[y == 2], y[y == 2])
    return total


def tasks_within_chunks(x, y):
    totals = [0, 0, 0]
    for column in x.unbind(1):
        for task in range(3):
            if (y == task).any():
                totals[task] += column[y == task].square().sum()
    return sum(total / (y == task).sum().clamp(min=1) for task, total in enumerate(totals))


def tasks_with_python_counts(x, y):
    counts = [int((y == task).sum()) for task in range(3)]
    return sum(x[y == task].square().sum() / max(count, 1) for task, count in enumerate(counts))


def with_rare_tasks(loss):
    """Returns a program in which the labels 1 and 2 first occur in the second step, in separate micro-batches."""
    program, labels = classifier(loss=loss, micro_batches=12), torch.zeros(5000, dtype=torch.long)
    labels[[14, 20, 27, 33]] = torch.tensor([1, 2, 2, 1])
    return replace(program, data=list(zip(torch.randn(5000, 6), labels, strict=True)))


@pytest.mark.parametrize(
    "loss",
    [weighted_classes, independent_tasks, partial(skipped_tasks, None), tasks_within_chunks, tasks_with_python_counts],
)
def test_tasks_may_first_appear_during_training(loss):
    plain = with_rare_tasks(loss)
    expected = replace(plain, data=plain.data[:48]).train_plain()
    assert with_rare_tasks(loss).train(split=False, steps=4) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    "loss",
    [
        lambda x, y: torch.stack([x[y == task].exp().mean() for task in range(3) if (y == task).any()]).mean(),
        lambda x, y: sum(F.cross_entropy(x[y == task], y[y == task]) for task in y.unique().tolist()),
    ],
)
def test_a_loss_that_depends_on_the_tasks_in_a_batch_fails_when_a_second_task_appears(loss):
    seen = []
    with pytest.raises(ValueError, match="the loss now depends on"):
        with_rare_tasks(loss).train(split=False, steps=4, callbacks=[seen.append])
    assert len(seen) == 1


@pytest.mark.filterwarnings("error:the validation loss")
@pytest.mark.parametrize("micro_batches", [1, 12])
@pytest.mark.parametrize(
    "loss",
    [
        weighted_classes,
        independent_tasks,
        lambda x, y: sum(x[y == task].exp().sum() / (y + 1).sum() for task in range(3) if (y == task).any()),
        lambda x, y: sum(row.exp().sum() / (label + 1).sum() for row, label in zip(x, y, strict=True)) / len(y),
    ],
)
def test_validation_may_have_tasks_that_training_lacks(loss, micro_batches):
    program, seen = replace(with_rare_tasks(loss), micro_batches=micro_batches), []
    x, y = torch.randn(24, 6), 1 + torch.arange(24) // 12
    program.train(split=False, steps=1, validation=list(zip(x, y, strict=True)), callbacks=[seen.append])
    assert seen[-1].validation_loss == pytest.approx(loss(program.model(x), y).item(), rel=1e-5)


@pytest.mark.parametrize(("noise", "warning"), [(0, "is an average over batches"), (1, "could not be checked")])
def test_validation_warns_about_a_mean_over_the_tasks_in_a_batch(noise, warning):
    def loss(x, y):
        x = x + noise * torch.rand_like(x)
        return torch.stack([x[y == task].exp().mean() for task in range(3) if (y == task).any()]).mean()

    validation = list(zip(torch.randn(36, 6), 1 + torch.arange(36) // 24, strict=True))
    with pytest.warns(UserWarning, match=warning):
        with_rare_tasks(loss).train(split=False, steps=1, validation=validation)


def test_a_logged_count_of_one_does_not_affect_a_sum_over_all_anchors():
    def loss(x, y):
        assert (y >= 0).sum().item() > 0
        return x.square().sum() / max((y == 1).sum().item(), 1)

    assert_ordinary_model_matches_plain(partial(classifier, loss=loss, micro_batches=12))


@pytest.mark.filterwarnings("error")
def test_random_masks_do_not_change_how_validation_batches_are_combined():
    masks = []

    def collate(samples):
        masks.append(torch.rand(len(samples), 50) < torch.rand(()))
        return torch.stack(samples), masks[-1]

    def compute_loss(model, batch):
        return sum(model(batch[0])[:, [head]].expand(-1, 50)[batch[1]].exp().mean() for head in range(2))

    program, x, seen = classifier(loss=None, micro_batches=1), torch.randn(36, 6), []
    callbacks = [lambda progress: masks.clear() if progress.validation_loss is None else seen.append(progress)]
    program.train(data=x, collate=collate, compute_loss=compute_loss, validation=x, callbacks=callbacks, split=False)
    expected = compute_loss(program.model, (x, torch.cat(masks[1:4])))  # these follow the last training batch
    assert seen[-1].validation_loss == pytest.approx(expected.item(), rel=1e-5)


def test_a_stored_policy_keeps_its_sites():
    policy = LossPolicy(chunked=frozenset("a"), independent=frozenset([frozenset("bc")]))
    assert LossPolicy.decode(json.loads(json.dumps(policy.encode()))) == policy
    assert LossPolicy.decode([True, "NEVER", ["a"]]) == LossPolicy(summed=frozenset("a"))


def test_the_first_skip_of_a_division_is_compared():
    def loss(x, y):
        return x.mean() + (x[y == 1].sum() / y.sum() if (y == 1).any() else 0)

    coverage = Coverage()
    coverage.record(traced_lanes(loss, [[1], [1]]))
    assert coverage.advance(1, traced_lanes(loss, [[1], [2]]), [ONES, ONES]).origin == (1, 1)


@pytest.mark.parametrize("micro_batches", [5, 12])
@pytest.mark.parametrize(
    "loss", [sums_means_and_a_penalty, loop_of_means, learned_weight, skipped_tasks, skipped_tasks_and_a_later_term]
)
def test_losses_of_ordinary_models(loss, micro_batches):
    def make():
        program = classifier(micro_batches=micro_batches)
        return replace(program, loss=partial(loss, program.model))

    assert_ordinary_model_matches_plain(make)


@pytest.mark.parametrize(
    "reduce",
    [
        lambda losses, _: losses.mean(),
        lambda losses, _: losses.sum() / len(losses),
        lambda losses, y: (losses * (y + 1)).sum() / (y + 1).sum(),
        lambda losses, y: (losses * (y + 2)).sum() / (y + 2).sum().item(),
        lambda losses, y: (losses * (y == 0)).sum() / 2 / max((y == 0).sum().item() * 2, 1),
    ],
)
def test_a_logged_count_of_zero_does_not_affect_a_division_by_one(reduce):
    correct, accumulation_steps = [], 1

    def loss(x, y):
        correct.append((x.argmax(1) == y).sum().item())
        total = reduce(F.cross_entropy(x, y, reduction="none"), y) + F.cross_entropy(-x, y, ignore_index=0)
        return total / accumulation_steps

    assert_ordinary_model_matches_plain(partial(classifier, loss=loss, micro_batches=3))
    assert 0 in correct


def test_a_term_may_depend_on_the_gradient_of_another():
    def loss(x, y):
        clean = F.cross_entropy(x, y, ignore_index=0)
        [gradient] = torch.autograd.grad(clean, x, retain_graph=True)
        return clean + F.cross_entropy(x + 0.1 * gradient.sign(), y, ignore_index=0)

    assert_ordinary_model_matches_plain(partial(classifier, loss=loss))


def test_a_teacher_may_run_in_inference_mode():
    teacher = classifier(nn.ReLU(inplace=True)).model

    def distill(model, batch):
        with torch.inference_mode():
            logits = teacher(batch[0])
        return F.cross_entropy(model(batch[0]), logits.softmax(1))

    found, plain = classifier(loss=None), classifier().model
    found.train(compute_loss=distill, steps=1)
    distill(plain, found.data[: found.global_batch]).backward()
    torch.optim.SGD(plain.parameters(), lr=0.1).step()
    torch.testing.assert_close(found.model.state_dict(), plain.state_dict())


def test_a_sum_under_a_random_mask():
    program = classifier(loss=lambda x, _: ((0 * x + 1) * (torch.rand_like(x) < 0.5)).sum())
    assert sum(program.train(split=False, epochs=4)) == pytest.approx(4 * 43 * 4 / 2, rel=0.15)


def test_a_sum_in_a_random_branch():
    def loss(x, y):
        if random.random() < 0.5:
            return 0.1 * F.cross_entropy(x, y, reduction="sum")
        return 0.1 * F.cross_entropy(x, y, reduction="sum")

    assert_ordinary_model_matches_plain(partial(classifier, loss=loss))


def test_a_half_precision_loss_may_be_close_to_zero():
    program = in_half_precision(classifier(loss=lambda x, y: 3 * F.cross_entropy(x, y) - 4))
    losses = program.train(split=False, steps=33)
    assert min(losses) < 0 < max(losses)


def in_half_precision(program):
    return replace(program, model=program.model.bfloat16(), data=[(x.bfloat16(), y) for x, y in program.data])


def with_small_term(term):
    return classifier(loss=lambda x, y: F.cross_entropy(x.float(), y) + 1e-3 * term(x.float().square()))


@pytest.mark.parametrize("is_in_script", [False, True])
def test_autocast_does_not_hide_a_small_function_of_the_batch(is_in_script):
    program = with_small_term(lambda x: 10 * x.amax(0).mean())
    if is_in_script:
        program.model.forward = torch.autocast("cpu", torch.bfloat16)(program.model.forward)
    with pytest.raises(ValueError, match="function of the whole batch"):
        program.train(split=False, autocast=None if is_in_script else torch.bfloat16)


class CachedTable(nn.Module):
    """Adds a table that it computes once for each batch size."""

    def __init__(self):
        super().__init__()
        self.tables = {}

    def forward(self, x):
        """Returns the sum."""
        if len(x) not in self.tables:
            self.tables[len(x)] = torch.ones(len(x), 1) @ torch.linspace(0, 1, x.shape[1])[None]
        return x + self.tables[len(x)]


def test_comparing_without_autocast_leaves_nothing_in_a_cache():
    classifier(cache := CachedTable()).train(autocast=torch.bfloat16)
    assert {table.dtype for table in cache.tables.values()} == {torch.bfloat16}


def test_a_fixed_projection_of_the_input_is_compared_without_autocast():
    program, filters = with_small_term(lambda x: 10 * x.amax(0).mean()), torch.eye(6)
    program.model.register_forward_pre_hook(lambda _, inputs: inputs[0] @ filters)
    with pytest.raises(ValueError, match="function of the whole batch"):
        program.train(split=False, autocast=torch.bfloat16)


def test_a_script_may_rely_on_the_types_of_autocast():
    program = classifier(loss=lambda x, y: F.cross_entropy(x.bfloat16().index_put((y > 0,), x[y > 0]), y))
    assert program.train(autocast=torch.bfloat16) == pytest.approx(classifier().train_plain(), rel=1e-2)


@pytest.mark.filterwarnings("error:.*low precision")
def test_half_precision_weights_do_not_hide_a_small_difference():
    def make(term):
        return in_half_precision(with_small_term(term))

    assert make(torch.sum).train(split=False)[0] == pytest.approx(make(torch.sum).train_plain()[0], rel=2e-4)
    with pytest.warns(UserWarning, match="differs from plain PyTorch by more than"):
        make(lambda x: 10 * x.amax(0).mean()).train(split=False)
    with pytest.raises(ValueError, match=r"the weight of `mean in .* changes"):
        make(lambda x: x.mean().sqrt()).train(split=False)
    with pytest.raises(ValueError, match=r"the weight of `sum in .* changes"):
        make(lambda x: x[:, 0].sum() / (x.sum() + 1)).train(split=False)


class Warmup(nn.Module):
    """Passes on its input, and a weight that grows from `start` after two steps."""

    def __init__(self, start):
        super().__init__()
        self.start = start
        self.register_buffer("step", torch.zeros(()))

    def forward(self, x):
        """Returns the input and the weight of each sample."""
        self.step += 1
        return x, torch.full([len(x)], self.start + 0.01 * max(0, int(self.step) - 2))


def annealed(reduce, start=0.0):
    torch.manual_seed(0)
    program = classifier(nn.Linear(8, 8), nn.Linear(8, 8))
    program.model[2].weight = program.model[1].weight
    program.model.append(Warmup(start))
    return replace(program, loss=lambda x, y: F.cross_entropy(x[0], y) + x[1][0] * reduce(x[0].square()))


@pytest.mark.parametrize("start", [0.0, 1e-9])
@pytest.mark.parametrize("reduce", [torch.sum, torch.mean])
def test_a_term_may_gain_weight(reduce, start):
    assert_ordinary_model_matches_plain(partial(annealed, reduce, start))


@pytest.mark.parametrize(
    ("loss", "trait", "steps"),
    [
        (lambda x, weight: weight * x.square().sum().sqrt(), "the term `sum in", 2),
        (lambda x, weight: 100 * weight * x.norm(), "neither a mean nor a sum", 2),
        (lambda x, weight: (1 + weight * x.amax(0)).mean(), "has changed since the start", 8),
    ],
)
def test_a_late_function_of_the_batch_ends_the_run(loss, trait, steps):
    program, seen = replace(annealed(None), loss=lambda x, y: F.cross_entropy(x[0], y) + loss(x[0], x[1][0])), []
    with pytest.raises(ValueError, match=f"{trait}.*function of the whole batch"):
        program.train(split=False, steps=20, callbacks=[seen.append])
    assert len(seen) == steps


def test_monitoring_follows_a_skipped_startup_comparison():
    def loss(x, y):
        assert x[1][0] > 0 or len(y) <= 12
        return annealed_sum(x, y)

    annealed_sum = annealed(torch.sum).loss
    with pytest.warns(UserWarning, match="could not compare a training step"):
        assert_ordinary_model_matches_plain(lambda: replace(annealed(None), loss=loss))


def test_a_skipped_routine_comparison_is_a_warning():
    def loss(x, y):
        assert x[1][0] == 0 or len(y) <= 12, "too large"
        return 2 * F.cross_entropy(x[0], y)

    with pytest.warns(UserWarning, match="could not compare.*too large"):
        replace(annealed(None), loss=loss).train(split=False, steps=9)


def test_an_ordinary_model_is_monitored_if_only_averaging_matches():
    def loss(x, y):
        selected = x[0][y >= 0]
        extra = selected.new_zeros(1, 4)  # the denominator of the mean is one too large, which the factor undoes
        return torch.cat([selected, extra]).square().mean() * (1 + 1 / len(y)) + x[1][0] * x[0].square().sum()

    assert_ordinary_model_matches_plain(lambda: replace(annealed(None), loss=loss))


class Auxiliary(nn.Module):
    """Follows `Warmup`, and computes a part of the loss that is a function of the batch."""

    def forward(self, x, weight):
        """Returns the input and that part."""
        return x, weight[0] * x.norm()


def test_gathering_does_not_hide_a_late_function_of_the_batch_in_the_last_layer():
    program = replace(annealed(None), loss=lambda x, y: F.cross_entropy(x[0], y).sqrt() + x[1])
    program.model.append(Auxiliary())
    with pytest.raises(ValueError, match="has changed since the start"):
        program.train(steps=9)


def temporary_root():
    """Returns a program whose loss is a function of the batch only in the third step."""

    def loss(x, y):
        return F.cross_entropy(x[0], y) + (x[0].square().sum().sqrt() if 0 < x[1][0] < 0.015 else 0)

    return replace(annealed(None), loss=loss)


@pytest.mark.filterwarnings("error:.*uninterrupted")
@pytest.mark.parametrize("make", [temporary_root, partial(annealed, torch.sum)])
def test_a_resumed_run_combines_micro_batches_as_before(make, tmp_path, monkeypatch):
    monkeypatch.setattr(step_loss, "_MAX_CHECKED_BYTES", 0)
    expected, found = make(), make()
    assert make().train(out=tmp_path, steps=4) + found.train(out=tmp_path, steps=6) == expected.train(steps=6)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:resuming a checkpoint of a different script")
@pytest.mark.parametrize("start", [0.0, 0.01])
def test_a_sum_may_become_a_mean_when_a_run_is_resumed(start, tmp_path):
    def make(power):
        return annealed(lambda x: x.sum() / len(x) ** power, start)

    (expected := make(0)).train(split=False, out=tmp_path)
    with pytest.warns(UserWarning, match="may differ from an uninterrupted run"):
        losses = make(1).train(split=False, out=tmp_path, epochs=2)
    assert losses == pytest.approx(replace(expected, loss=make(1).loss).train_plain(), rel=1e-5)


def test_routine_comparisons_become_rare_and_skip_a_plain_loss():
    def compared_steps(loss, steps):
        coverage = Coverage()
        lanes = [first_attempt(partial(loss, torch.ones(1, requires_grad=True)), 1, 0.5)[1]] * 2
        coverage.record(lanes)
        return [step for step in steps if coverage.advance(step, lanes, [ONES, ONES])]

    assert compared_steps(torch.mean, range(100, 4000)) == [100, 128, 256, 512, 1024, 2048, 3072]
    assert compared_steps(lambda x: F.mse_loss(x, 2 * x), range(100)) == []


def test_validation_warns_if_its_batches_compute_different_terms():
    def loss(x, y):
        if (y > 0).any():
            return x[y > 0].exp().mean()
        return x[y == 0].mean()

    validation = [(torch.randn(6), torch.tensor(index // 12)) for index in range(24)]
    with pytest.warns(UserWarning, match="depends on how the samples are batched"):
        classifier(loss=loss, micro_batches=1).train(validation=validation)


def test_validation_warns_if_only_an_average_matches_its_pairs_of_batches():
    def loss(x, y):
        return torch.stack([x[y == task].exp().mean() for task in range(4) if (y == task).any()]).mean()

    validation = [(torch.randn(6), torch.tensor(index // 24)) for index in range(36)]
    with pytest.warns(UserWarning, match="average over batches of 12"):
        classifier(loss=loss, micro_batches=1).train(validation=validation)


def test_a_stored_comparison_may_have_only_the_size_of_its_first_micro_batch():
    monitor = LossMonitor()
    monitor.load(3, json.dumps(json.loads(monitor.encode()) | {"postponed": [["a", [2, 1], [7, 8, 9], 1, True]]}))
    assert monitor.postponed(3) == [("a", (2, 1), [7, 8, 9], [1, 3], True)]


def test_the_leader_starts_gathering_large_outputs_once_a_root_has_gained_weight(monkeypatch):
    monkeypatch.setattr(step_loss, "_MAX_CHECKED_BYTES", 0)
    assert_matches_plain(partial(annealed, lambda x: x.sum().sqrt()))


@pytest.mark.parametrize("leader_copy", [True, False])
def test_a_leader_of_workers_compares_a_new_term_or_warns(leader_copy, tmp_path):
    output = launch(__file__, leader_copy, tmp_path, "mean", workers=2)
    assert ("could not be compared" in output.stderr) != leader_copy
    assert output.stdout.split() == list(map(str, annealed(torch.mean).train()))


def test_a_leader_without_a_copy_resumes_with_the_stored_policy(tmp_path, monkeypatch):
    monkeypatch.setattr(step_loss, "_MAX_CHECKED_BYTES", 0)
    annealed(torch.sum).train(out=tmp_path, steps=3)
    output = launch(__file__, False, tmp_path, "sum", "--validate", workers=2)
    assert output.stdout.split() == list(map(str, annealed(torch.sum).train()[3:]))


@pytest.mark.parametrize("flags", [["--validate"], ["--save"], []])
def test_a_leader_without_a_copy_compares_the_loss_once_it_has_the_weights(tmp_path, flags):
    output = launch(__file__, False, tmp_path, "sum", *flags, workers=2, status=1)
    assert "a new run with leader_copy=True" in output.stderr
    assert len(ledger(tmp_path, "step")) < LONG_RUN["steps"]
    for leader_copy in (False, True):
        rerun = launch(__file__, leader_copy, tmp_path, "sum", *flags, workers=2, status=1)
        assert "a new run with leader_copy=True" in rerun.stderr


if __name__ == "__main__":
    step_loss._MAX_CHECKED_BYTES = 0
    program = annealed(getattr(torch, sys.argv[3]))
    options = {"validation": program.data, "validate_every": 3} if "--validate" in sys.argv else {}
    options |= LONG_RUN if "--save" in sys.argv else {}
    print(*program.train(stages=2, leader_copy=sys.argv[1] == "True", out=sys.argv[2], **options))
