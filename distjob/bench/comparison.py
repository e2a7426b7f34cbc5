"""Measure several subjects in interleaved rounds (A B C A B C ...).

Interleaving makes changes in the machine's load affect all subjects alike. A subject that fails is
skipped in later rounds, and its result shows the error.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from distjob._util import clock
from distjob.bench.results import ResultRow, Spread

Sampler = Callable[[], Mapping[str, float]]
"""A function that measures one subject once, and returns values by metric name."""
BASELINE_RATIO = "/ baseline"
"""The name of the metric that is a subject's first metric divided by the baseline's."""


class Comparison(NamedTuple):
    """One case of a measure, such as "40 processes", with the subjects to compare."""

    case: str
    """The label of the case in the output."""
    size: int
    """The number of processes, sessions or jobs."""
    subjects: Mapping[str, Sampler]
    """The baseline and the locks to measure, by name."""
    rounds: int
    """The number of times that each subject is measured."""
    baseline: str
    """The name of the subject that the others are compared with, round by round."""
    time_limit: float = 60.0
    """Seconds after which no further round starts."""

    @property
    def total_samples(self) -> int:
        """The number of measurements over all rounds and subjects."""
        return self.rounds * len(self.subjects)


class MeasurementFailed(Exception):
    """A measurement could not be completed. The message is shown to the user."""


def run_comparison(
    comparison: Comparison, measure: str, on_progress: Callable[[str, int], None]
) -> Iterator[ResultRow]:
    """Run at least one round, and yield a result for each subject.

    ``on_progress`` is called before each sample with the subject's name and the sample's index.
    """
    samples: dict[str, list[Mapping[str, float]]] = {name: [] for name in comparison.subjects}
    errors: dict[str, str] = {}
    deadline = clock.monotonic() + comparison.time_limit
    for round_number in range(comparison.rounds):
        for index, (name, sampler) in enumerate(comparison.subjects.items()):
            on_progress(name, round_number * len(comparison.subjects) + index)
            if name in errors:
                continue
            try:
                samples[name].append(sampler())
            except MeasurementFailed as error:
                errors[name] = str(error)
            except Exception as error:  # noqa: BLE001  a third-party library may raise anything
                errors[name] = f"{type(error).__name__}: {error}"
        if clock.monotonic() > deadline:
            break
    baseline_samples = samples.get(comparison.baseline, [])
    for name, subject_samples in samples.items():
        figures = {} if name in errors else _summarize(subject_samples)
        if baseline_samples and figures and name != comparison.baseline:
            figures[BASELINE_RATIO] = Spread.of(
                _first_metric(sample) / _first_metric(baseline)
                for sample, baseline in zip(subject_samples, baseline_samples, strict=False)
            )
        reason = errors.get(name, "")
        yield ResultRow(measure, comparison.case, comparison.size, name, figures, reason)


def _first_metric(sample: Mapping[str, float]) -> float:
    return next(iter(sample.values()))


def _summarize(samples: Sequence[Mapping[str, float]]) -> dict[str, Spread]:
    """Return the median and range of each metric that is finite in at least one sample."""
    finite = {
        metric: [sample[metric] for sample in samples if math.isfinite(sample[metric])]
        for metric in samples[0]
    }
    return {metric: Spread.of(values) for metric, values in finite.items() if values}
