"""`progress.csv` is safe to open in a spreadsheet, and stays consistent when a trial resumes."""

import csv
import pathlib
import types

import numpy as np

from zmesh.tune.logger import CSVLoggerCallback


def test_formulas_are_escaped_but_negative_numbers_are_not(tmp_path):
    trial = types.SimpleNamespace(trial_id="0", local_path=str(tmp_path))
    result = {"=a": "=1+1", "b": -1.5e-9, "c": np.float32(-2), "d": None, "config": {"e": pathlib.Path("-1+Größe")}}
    CSVLoggerCallback().log_trial_result(0, trial, result)
    with (tmp_path / "progress.csv").open(encoding="utf-8") as file:
        assert list(csv.reader(file)) == [
            ["'=a", "b", "c", "d", "config/e"],
            ["'=1+1", "-1.5e-09", "-2.0", "", "'-1+Größe"],
        ]


def test_a_resumed_trial_keeps_its_rows_and_columns(tmp_path):
    trial = types.SimpleNamespace(trial_id="0", local_path=str(tmp_path))
    for result in ({"=a": 1, "b": 2}, {"b": 4, "=a": 3}):
        CSVLoggerCallback().log_trial_result(0, trial, result)
    assert (tmp_path / "progress.csv").read_text().split() == ["'=a,b", "1,2", "3,4"]


def test_iterations_that_a_trial_repeats_appear_once(tmp_path):
    trial = types.SimpleNamespace(trial_id="0", local_path=str(tmp_path))
    expected = []
    for attempt, (first, last) in enumerate([(1, 4), (3, 5), (6, 6), (1, 2)]):
        logger, text = CSVLoggerCallback(), f"é\n{attempt}"
        for iteration in range(first, last + 1):
            logger.log_trial_result(0, trial, {"text": text, "training_iteration": iteration})
        expected[first - 1 :] = [[text, str(iteration)] for iteration in range(first, last + 1)]
        with (tmp_path / "progress.csv").open(encoding="utf-8") as file:
            assert list(csv.reader(file))[1:] == expected
