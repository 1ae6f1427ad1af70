"""Unmodified models give bitwise identical results in every number of stages, while workers are killed."""

import pytest
from spot_models import assert_layout_matches_one_process, llama

pytestmark = pytest.mark.filterwarnings("ignore:.*batch normalization statistics")


@pytest.mark.parametrize("stages", [1, 2, 3, 4])
@pytest.mark.parametrize("name", ["gpt2", "llama", "bert", "vit", "resnet", "lora"])
def test_every_layout_matches_one_process(name, stages, tmp_path):
    assert_layout_matches_one_process(name, stages, tmp_path)


@pytest.mark.parametrize("name", ["bf16", "checkpointed", "reentrant", "t5", "dynamic_rope"])
def test_other_features_match_one_process(name, tmp_path):
    assert_layout_matches_one_process(name, 3, tmp_path)


def test_a_pretrained_model_matches_one_process(tmp_path):
    llama(0.0, tie_word_embeddings=True).model.save_pretrained(tmp_path / "model")
    assert_layout_matches_one_process(str(tmp_path / "model"), 4, tmp_path / "run")
