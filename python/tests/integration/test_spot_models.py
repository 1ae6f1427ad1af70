"""`spot.train` on unmodified Transformers and PEFT models. `long/test_spot_layouts.py` has all layouts."""

import copy
from dataclasses import replace
from pathlib import Path

import peft
import pytest
import torch
import transformers
from dunlin import spot
from dunlin._spot.building import build_model
from dunlin._spot.placeholders import is_placeholder
from dunlin._spot.replica import Replica
from spot_models import (
    BATCH,
    TASKS,
    VOCABULARY,
    Task,
    assert_layout_matches_one_process,
    llama,
    make_task,
    pad,
    scaled_rope,
    sentences,
)
from spot_support import launch, layer_state, ledger

pytestmark = pytest.mark.filterwarnings("error:could not compare", "ignore:.*batch normalization statistics")


@pytest.mark.parametrize("name", ["gpt2", "llama", "bert", "vit", "resnet", "lora", "bf16", "checkpointed"])
def test_training_matches_plain_pytorch(name, tmp_path):
    found, expected = make_task(name), make_task(name)
    tolerance = 1e-3 if name == "bf16" else 1e-5
    torch.testing.assert_close(found.train(out=tmp_path).losses, expected.train_plain(), rtol=0, atol=tolerance)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict(), rtol=0, atol=tolerance)
    assert ledger(tmp_path, "begun")[0]["layers"] == 4


def rope_task(kind, lengths, micro_batches):
    """Returns a task with one step for each of the `lengths`."""
    torch.manual_seed(0)
    rows = [row for length in lengths for row in torch.randint(3, VOCABULARY, (BATCH, length))]
    dataset = [{"input_ids": row, "labels": row} for row in rows]
    return replace(scaled_rope(0.0, kind), dataset=dataset, micro_batches=micro_batches)


@pytest.mark.filterwarnings("error:.*is a cache")
def test_longrope_is_split_and_matches_plain_pytorch(tmp_path):
    found, expected = (rope_task("longrope", [19, 6, 14], 1) for _ in range(2))
    torch.testing.assert_close(found.train(out=tmp_path).losses, expected.train_plain(), rtol=0, atol=1e-5)
    assert ledger(tmp_path, "begun")[0]["layers"] == 4


def test_dynamic_rope_depends_only_on_the_current_micro_batch():
    found, expected = (rope_task("dynamic", [19, 14, 6], 1) for _ in range(2))
    with pytest.warns(UserWarning, match=r"rotary_emb\.inv_freq is a cache whose values differ"):
        losses = found.train().losses
    # Plain PyTorch would apply the frequencies for 19 tokens to 14. A short input resets them.
    body, short = expected.model.model, (torch.zeros(1), torch.zeros(1, 1))
    body.register_forward_pre_hook(lambda *_: body.rotary_emb(*short) and None)
    torch.testing.assert_close(losses, expected.train_plain(), rtol=0, atol=1e-5)


def test_only_the_cuts_that_no_tensor_bypasses_are_kept():
    task = TASKS["t5"](0.0)
    with pytest.warns(UserWarning, match="at most 5 stages, because a tensor .* bypasses.*stages=6 is reduced to 5"):
        task.train(stages=6, micro_batches=1, steps=1)


def test_a_router_loss_prevents_splitting():
    config = transformers.MixtralConfig(
        **llama(0.0).model.config.to_diff_dict() | {"model_type": "mixtral"}, output_router_logits=True
    )
    with pytest.warns(UserWarning, match="not split and trains data-parallel, because a tensor .* bypasses"):
        Task(transformers.MixtralForCausalLM(config), micro_batches=1).train(stages=2, steps=1)


def test_layer_drop_trains_data_parallel():
    def make():
        torch.manual_seed(0)
        sizes = {"hidden_size": 16, "num_hidden_layers": 3, "num_attention_heads": 2, "ffn_dim": 32}
        config = transformers.OPTConfig(vocab_size=VOCABULARY, layerdrop=0.3, **sizes)
        return Task(transformers.OPTForCausalLM(config))

    with pytest.warns(UserWarning, match="data-parallel, because it calls its blocks at random"):
        losses = make().train(stages=2).losses
    torch.testing.assert_close(losses, make().train_plain(), rtol=0.05, atol=0)  # they drop different blocks


def test_validation_and_callbacks_see_the_model_after_each_step(tmp_path):
    task, validation, seen = make_task("gpt2", dropout=0.1), sentences(7), []

    def record(progress):
        assert task.model.lm_head.weight is task.model.transformer.wte.weight
        seen.append((progress, task.model.eval()(**pad(validation)).loss.item()))

    result = task.train(validation=validation, callbacks=[record], steps=6)
    assert [progress.step for progress, _ in seen] == [1, 2, 3, 4, 5, 6]
    assert [progress.loss for progress, _ in seen] == pytest.approx(result.losses)
    # An epoch has four steps.
    assert result.validation_losses == pytest.approx({4: seen[3][1], 6: seen[5][1]}, rel=1e-6)
    assert [progress.validation_loss for progress, _ in seen] == [result.validation_losses.get(i + 1) for i in range(6)]
    assert result.losses == make_task("gpt2", dropout=0.1).train(steps=6).losses

    task.model.save_pretrained(tmp_path)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path)
    assert loaded(**pad(validation)).loss.item() == pytest.approx(seen[-1][1], rel=1e-6)


@pytest.fixture
def folder(tmp_path):
    """A pretrained model with tied weights, in several files of 16-bit values."""
    torch.manual_seed(1)
    llama(0.0, tie_word_embeddings=True).model.bfloat16().save_pretrained(tmp_path / "model", max_shard_size="8KB")
    return tmp_path / "model"


def test_pretrained_adapters_train_in_stages_and_checkpoint_no_frozen_weights(folder, tmp_path):
    assert_layout_matches_one_process(f"lora:{folder}", 2, tmp_path / "run")
    checkpoint = max((tmp_path / "run/saved").iterdir())
    saved = [name for path in checkpoint.glob("layer-*") for name in torch.load(path)["parameters"]]
    assert saved
    assert all("lora_" in name for name in saved)


def replica_of(model):
    settings = {"compute_loss": None, "collate": pad, "optimizer": spot.SGD(lr=0.1), "autocast": None, "seed": 0}
    return Replica(build_model(model, None, sentences(), micro_batch=BATCH, may_split=True, **settings))


def test_a_worker_holds_only_the_weights_of_its_stage(folder, monkeypatch):
    whole = spot.pretrained(folder)
    whole.model.layers[1].mlp.up_proj.weight.data += 1  # the leader's changes take precedence over the files
    monkeypatch.setenv("DUNLIN_SPOT_ROLE", "work")
    model = spot.pretrained(folder)
    assert model.lm_head.weight is model.model.embed_tokens.weight
    leader, worker = replica_of(whole), replica_of(model)

    def held():
        return {name: weight for name, weight in model.named_parameters() if not is_placeholder(weight)}

    assert not held()
    for layer in (1, 2):
        worker.restore(layer, layer_state(leader, layer))
    worker.retain_layers(1, 2)
    expected = dict(whole.model.layers[1].named_parameters("model.layers.1"))
    torch.testing.assert_close(held(), expected, rtol=0, atol=0)

    state = layer_state(leader, 2)
    llama(0.0, tie_word_embeddings=True).model.bfloat16().save_pretrained(folder, max_shard_size="8KB")
    with pytest.raises(ValueError, match=r"safetensors: the weight model\.layers\.2\..* differs"):
        worker.restore(2, state)


@pytest.mark.parametrize("role", ["lead", "work"])
def test_pretrained_takes_a_class_and_settings(folder, tmp_path, monkeypatch, role):
    monkeypatch.setenv("DUNLIN_SPOT_ROLE", role)
    model = spot.pretrained(folder, transformers.AutoModelForSequenceClassification, num_labels=3)
    assert (model.score.weight.shape, model.dtype, model.training) == ((3, 16), torch.float32, True)
    with pytest.raises(TypeError, match="LlamaConfig has no setting num_lables"):
        spot.pretrained(folder, num_lables=3)
    model.config.save_pretrained(tmp_path)
    with pytest.raises(OSError, match=r"cannot read model\.safetensors"):
        spot.pretrained(tmp_path)


@pytest.mark.parametrize("role", ["lead", "work"])
def test_pretrained_takes_the_loading_options_of_transformers(folder, monkeypatch, role):
    monkeypatch.setenv("DUNLIN_SPOT_ROLE", role)
    options = {"subfolder": folder.name, "vocab_size": 7, "ignore_mismatched_sizes": True, "trust_remote_code": False}
    found = spot.pretrained(folder.parent, transformers.AutoModel, torch_dtype=torch.float16, **options)
    expected = transformers.AutoModel.from_pretrained(folder.parent, dtype=torch.float16, **options)
    assert (found.embed_tokens.weight.shape, found.dtype) == (expected.embed_tokens.weight.shape, torch.float16)
    if role == "lead":
        torch.testing.assert_close(found.layers.state_dict(), expected.layers.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("architecture", "settings"),
    [
        ("roformer", {"hidden_size": 24, "num_hidden_layers": 1}),  # its constructor freezes the positions
        ("t5", {"d_model": 8, "num_layers": 1}),  # it keeps some weights in float32
        ("hrm_text", {"hidden_size": 24, "intermediate_size": 8}),  # its initialization freezes a weight again
        ("ibert", {"hidden_size": 24, "num_hidden_layers": 1}),  # it creates buffers from its weights
    ],
)
def test_a_worker_builds_the_parameters_that_transformers_loads(architecture, settings, tmp_path, monkeypatch):
    config = transformers.AutoConfig.for_model(architecture, vocab_size=20, **settings)
    transformers.AutoModel.from_config(config).save_pretrained(tmp_path)
    monkeypatch.setenv("DUNLIN_SPOT_ROLE", "work")
    models = [load(tmp_path, dtype=torch.float16) for load in (spot.pretrained, transformers.AutoModel.from_pretrained)]
    found, expected = ([(weight.dtype, weight.requires_grad) for weight in model.parameters()] for model in models)
    assert found == expected


def test_a_worker_gets_the_weights_that_the_script_changes_in_place(folder, monkeypatch):
    def prepare():
        adapted = peft.get_peft_model(spot.pretrained(folder), peft.LoraConfig(init_lora_weights=False))
        model = adapted.merge_and_unload().requires_grad_()
        first, second = model.model.layers[:2]
        torch.nn.init.ones_(model.model.norm.weight)
        torch.nn.init.orthogonal_(first.mlp.up_proj.weight)
        torch.nn.init.trunc_normal_(first.mlp.gate_proj.weight)
        first.mlp.down_proj.reset_parameters()
        first.self_attn.o_proj.weight.data.chunk(2)[0].zero_()
        second.mlp.load_state_dict(copy.deepcopy(first.mlp.state_dict()))
        second.mlp.up_proj.weight = torch.nn.Parameter(second.mlp.up_proj.weight)
        second.self_attn = copy.deepcopy(second.self_attn)
        model.lm_head.weight.data[-2:] = 0.5
        assert f"{model.lm_head.weight[-1, 0]:.1f}" in ("0.5", "nan")
        return model

    whole = prepare()
    monkeypatch.setenv("DUNLIN_SPOT_ROLE", "work")
    model = prepare()
    leader, worker = replica_of(whole), replica_of(model)
    assert {type(weight) for weight in model.parameters()} == {torch.nn.Parameter}
    assert all(map(is_placeholder, model.parameters()))
    for layer in range(len(model.model.layers) + 1):
        worker.restore(layer, layer_state(leader, layer))
    torch.testing.assert_close(model.state_dict(), whole.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("role", ["lead", "work"])
def test_pretrained_builds_the_model_of_from_pretrained(folder, tmp_path, monkeypatch, role):
    monkeypatch.setenv("DUNLIN_SPOT_ROLE", role)
    tower = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    clip, bert = tmp_path / "clip", tmp_path / "bert"
    transformers.CLIPModel(transformers.CLIPConfig(text_config=tower, vision_config=tower)).save_pretrained(clip)
    transformers.BertModel(transformers.BertConfig(**tower)).save_pretrained(bert)
    for path, model_class, settings in [
        (clip, transformers.CLIPVisionModel, {"dtype": "bfloat16"}),
        (bert, transformers.AutoModel, {"add_pooling_layer": False, "use_safetensors": True}),
        (bert, transformers.BertForTokenClassification, {"config": transformers.BertConfig(num_labels=5, **tower)}),
        (folder, transformers.LlamaForCausalLM, {"dtype": "auto", "eos_token_id": 13}),
    ]:
        models = spot.pretrained(path, model_class, **settings), model_class.from_pretrained(path, **settings)
        found, expected = ([(weight.shape, weight.dtype) for weight in model.parameters()] for model in models)
        assert found == expected
    assert models[0].generation_config.eos_token_id == 13


def test_a_loss_that_depends_on_padding_needs_samples_of_one_length():
    def make(samples):
        torch.manual_seed(0)
        span = {"start_positions": torch.tensor(1), "end_positions": torch.tensor(2)}

        def collate(batch):
            inputs = {name: value for name, value in pad(batch).items() if name != "labels"}
            return inputs | {name: value.repeat(len(batch)) for name, value in span.items()}

        return Task(transformers.BertForQuestionAnswering(TASKS["bert"](0.0).model.config), samples, collate)

    with pytest.raises(ValueError, match="pad all samples to one length"):
        make(sentences()).train()
    cropped = [{name: value[:3] for name, value in sample.items()} for sample in sentences()]
    torch.testing.assert_close(make(cropped).train().losses, make(cropped).train_plain(), rtol=0, atol=1e-5)


def test_the_example_learns_to_count(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output = launch(Path(__file__).parents[3] / "examples/spot_language_model.py", workers=2).stdout
    assert "continuation: [5, 6, 7, 8, 9, 10, 11]" in output
