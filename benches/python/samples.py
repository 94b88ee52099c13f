"""Writes rounds in the format of ``benches/harness``, which generates the published tables from them."""

import argparse
import csv
from collections.abc import Iterable
from pathlib import Path


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--csv", type=Path, help="write the rounds to this file")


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
