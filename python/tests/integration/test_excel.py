"""Tests of reading Excel workbooks as openpyxl writes them."""

import datetime

import dunlin
import numpy as np
import openpyxl
import pandas as pd
import pytest
from sklearn.datasets import load_wine

pytestmark = pytest.mark.filterwarnings("ignore:.*has dates and was left out")

OPTIONS = {"label": "target", "categorical": "auto", "missing": "mean"}


@pytest.fixture(scope="module")
def frame():
    wines = load_wine(as_frame=True).frame
    wines.loc[::9, "ash"] = np.nan
    return wines.assign(
        organic=wines.hue > 1,
        grower=np.resize(['Rossi; "Sons", Ltd', "Müller", "山田 太郎"], len(wines)),
        bottled=[datetime.datetime(2024, 1, 1) + datetime.timedelta(hours=12 * row) for row in range(len(wines))],
    )


@pytest.mark.parametrize("position", [{}, {"startrow": 3, "startcol": 2}])
def test_a_sheet_gives_the_model_of_the_same_csv_file(frame, tmp_path, position):
    frame.to_csv(tmp_path / "a.csv", index=False)
    frame.to_excel(tmp_path / "a.xlsx", index=False, **position)
    expected, actual = (dunlin.train("softmax", tmp_path / name, **OPTIONS) for name in ["a.csv", "a.xlsx"])
    np.testing.assert_array_equal(actual.table("weights"), expected.table("weights"))
    np.testing.assert_array_equal(actual.predict(tmp_path / "a.xlsx"), expected.predict(tmp_path / "a.csv"))


def test_numbers_do_not_follow_the_decimal_comma_of_the_training_file(tmp_path):
    (tmp_path / "a.csv").write_text("x;y\n1,5;3,1\n2,5;5,1\n4,25;8,6\n")
    model = dunlin.train("lasso", tmp_path / "a.csv", label="y")
    pd.DataFrame({"x": [1.125]}).to_excel(tmp_path / "new.xlsx", index=False)
    np.testing.assert_allclose(model.predict(tmp_path / "new.xlsx"), model.predict(np.array([[1.125]])))


def test_ratings_come_from_the_first_visible_sheet_with_values(tmp_path):
    workbook = openpyxl.Workbook()
    for name, users in [("old", "abcd"), ("new", "abc"), ("notes", "a")]:
        sheet = workbook.create_sheet(name)
        for row in [("user", "item", "rating"), *((user, "Big Fish", 2.5) for user in users)]:
            sheet.append(row)
    workbook["old"].sheet_state = "hidden"
    workbook.save(tmp_path / "a.xlsx")
    with pytest.warns(dunlin.DataWarning, match='only sheet "new" is read, not "notes"'):
        assert len(dunlin.train("mf", tmp_path / "a.xlsx", epochs=1).table("users")) == 3


def test_bad_workbooks_are_rejected(frame, tmp_path):
    path = tmp_path / "a.xlsx"
    frame[["alcohol", "ash", "target"]][1:].to_excel(path, index=False, startrow=2)
    with pytest.raises(ValueError, match=r'a\.xlsx:12: no value in column "ash"'):
        dunlin.train("softmax", path)
    workbook = openpyxl.load_workbook(path)
    path.write_bytes(path.read_bytes()[:-200])
    with pytest.raises(ValueError, match=r"not a readable \.xlsx workbook"):
        dunlin.train("softmax", path)
    workbook.active["XFD1048576"] = 1
    workbook.save(path)
    with pytest.raises(ValueError, match="stray cells"):
        dunlin.train("softmax", path)
