"""Optuna keeps an SQLite database open, and updates it in place for each trial."""

from pathlib import Path

import optuna
import pace


def completed():
    return study.get_trials(deepcopy=False, states=[optuna.trial.TrialState.COMPLETE])


study = optuna.create_study(study_name="parabola", storage="sqlite:///study.db", load_if_exists=True)
for number in range(len(completed()), 300):
    study.sampler = optuna.samplers.RandomSampler(seed=number)  # An interrupted trial is repeated with the same value.
    trial = study.ask()
    x = trial.suggest_float("x", -10, 10)
    pace.begin(number)
    study.tell(trial, (x - 2) ** 2)
Path("trials.txt").write_text("".join(f"{trial.value}\n" for trial in completed()))
