"""Runs rounds, and writes them in the format of ``benches/harness``, which generates the published tables from them."""

import argparse
import csv
import random
import statistics
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--csv", type=Path, help="write the rounds to this file")


def interleave(
    ours: Callable[[], float], peer: Callable[[], float], rounds: int
) -> tuple[list[float], list[float]]:
    """Return the results of both sides in each round. Their order within a round is random."""
    results: tuple[list[float], list[float]] = [], []
    for _ in range(rounds):
        for side in random.sample([0, 1], 2):
            results[side].append((ours, peer)[side]())
    return results


def summarize(ours: Sequence[float], peers: Sequence[float]) -> str:
    """Return four cells of a table: the median milliseconds of each side, and the median and the range of the ratios."""
    ratios = sorted(peer / own for own, peer in zip(ours, peers, strict=True))
    medians = " | ".join(f"{1000 * statistics.median(times):,.1f}" for times in (ours, peers))
    return f"{medians} | {statistics.median(ratios):.2f} | {ratios[0]:.2f} to {ratios[-1]:.2f}"


class Samples:
    """A new file of rounds. Without a path, nothing is written."""

    def __init__(self, path: Path | None) -> None:
        self.path = path
        if path:
            path.write_text("workload,engine,round,metric,value\n")

    def add(self, workload: str, ours: Iterable[float], peers: Iterable[float]) -> None:
        """Append the rounds of a workload. The values are seconds, unless its name ends with a unit in parentheses."""
        if not self.path:
            return
        metric = "rate" if workload.endswith("/s)") else "amount" if workload.endswith(")") else "seconds"
        with self.path.open("a", newline="") as file:
            csv.writer(file, lineterminator="\n").writerows(
                [workload, engine, number, metric, f"{value:.7g}"]
                for number, values in enumerate(zip(ours, peers, strict=True))
                for engine, value in zip(["stratalog", "peer"], values, strict=True)
            )
