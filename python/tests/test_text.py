"""Tests of raw text as input, against scikit-learn's vectorizers."""

import json
import pickle
import re
import subprocess
from pydoc_data.topics import topics

import dunlin
import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_svmlight_file
from sklearn.feature_extraction.text import CountVectorizer, TfidfVectorizer
from sklearn.linear_model import LogisticRegression

#: The word boundaries of Unicode Standard Annex 29, for lowercase ASCII without underscores.
WORD = r"[a-z0-9]+(?:(?:(?<=[a-z])[.:'](?=[a-z])|(?<=[0-9])[.,;'](?=[0-9]))[a-z0-9]+)*"


@pytest.fixture(scope="module")
def frame():
    """Returns paragraphs of Python's language reference, labeled by their chapter."""
    rows = [
        (re.sub(r"[^\n -^`-~]", " ", paragraph), chapter)
        for chapter in ["compound", "specialnames", "types"]
        for paragraph in topics[chapter].split("\n\n")
        if len(paragraph) > 100
    ]
    return pd.DataFrame(rows, columns=["text", "label"]).sample(frac=1, random_state=0)


def run(*arguments):
    return subprocess.run(["dunlin", *map(str, arguments)], check=True, capture_output=True, text=True).stdout


@pytest.mark.parametrize(
    ("flags", "vectorizer"),
    [
        ("", CountVectorizer()),
        ("--min-df 3 --max-df 0.2", CountVectorizer(min_df=3, max_df=0.2)),
        ("--weighting tfidf --min-df 2", TfidfVectorizer(min_df=2)),
    ],
)
def test_features_match_scikit_learn(frame, tmp_path, flags, vectorizer):
    expected = vectorizer.set_params(token_pattern=WORD).fit_transform(frame.text).toarray()
    frame.to_csv(tmp_path / "a.csv", index=False)
    frame.to_parquet(tmp_path / "a.parquet", index=False)
    for name in ["a.csv", "a.parquet"]:
        run("data", tmp_path / name, "--text=text", *flags.split(), "--write", tmp_path / f"{name}.svm")
        actual, _ = load_svmlight_file(str(tmp_path / f"{name}.svm"), zero_based=False)
        np.testing.assert_allclose(actual.toarray(), expected, rtol=1e-6)


def test_a_saved_classifier_predicts_like_a_scikit_learn_pipeline(frame, tmp_path):
    train, test = frame[:-60], frame[-60:]
    vectorizer = TfidfVectorizer(token_pattern=WORD, min_df=2)
    peer = LogisticRegression(tol=1e-8).fit(vectorizer.fit_transform(train.text), train.label)
    model = dunlin.train("softmax", train, text="text", min_df=2, weighting="tfidf", set={"c": 1})
    predictions = model.predict(test[["text"]])
    np.testing.assert_allclose(predictions, peer.predict_proba(vectorizer.transform(test.text)), atol=0.02)
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(model)).predict(test), predictions)
    model.save(tmp_path / "run")
    test.to_csv(tmp_path / "test.csv", index=False)
    lines = run("predict", tmp_path / "run", tmp_path / "test.csv").splitlines()
    np.testing.assert_array_equal(np.loadtxt(lines, dtype=np.float32), predictions)
    metrics = json.loads(run("eval", tmp_path / "run", tmp_path / "test.csv", "--json"))["metrics"]
    assert metrics["test_accuracy"] == pytest.approx(np.mean(model.classes[predictions.argmax(axis=1)] == test.label))


@pytest.mark.filterwarnings("ignore::dunlin.ConvergenceWarning")
def test_a_directory_on_two_processes_gives_the_topics_of_a_table(frame, tmp_path):
    (tmp_path / "docs").mkdir()
    for index, text in enumerate(frame.text):
        (tmp_path / "docs" / f"{index}.txt").write_text(text)
    options = {"max_df": 0.2, "max_words": 300, "lanes": 2, "blocks": 16, "epochs": 3, "set": {"topics": 3}}
    from_table = dunlin.train("lda", frame, text="text", **options)
    from_files = dunlin.train("lda", tmp_path / "docs", documents="files", cluster=dunlin.processes(2), **options)
    for name in from_table.tables:
        np.testing.assert_array_equal(from_files.table(name), from_table.table(name))
    predictions = from_files.predict({"text": [frame.text.iloc[0], "", None]})
    assert predictions.shape == (3, 3)


def test_japanese_needs_no_spaces():
    texts = [
        "明日は東京で雨が降ります",
        "大阪は晴れのち雨でしょう",
        "試合は九回に逆転しました",
        "投手が試合で三振を奪った",
    ]
    model = dunlin.train("logistic", {"text": texts, "label": ["天気", "天気", "野球", "野球"]}, text="text")
    assert model.classes[model.predict({"text": ["東京は晴れ", "今日の試合"]}).argmax(axis=1)].tolist() == [
        "天気",
        "野球",
    ]


def test_errors_name_the_keyword(frame):
    with pytest.raises(ValueError, match=r"min_df=0\.5: expected a number of documents"):
        dunlin.train("softmax", frame, text="text", min_df=0.5)
