"""Runs a program of ``docs/examples``, and kills it at one of its writes to the store."""

import argparse
import importlib
import itertools
import os
import signal
import sys
import threading

import stratalog


def kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("module")
    parser.add_argument("--batch", type=int, help="die after this batch is written, before its cursor is saved")
    parser.add_argument("--delay", type=float, help="die this many seconds after that batch is started instead")
    parser.add_argument("--forget-seq-ids", action="store_true")
    args, sys.argv[1:] = parser.parse_known_args()
    example = importlib.import_module(args.module)
    apply = example.apply
    materialize = stratalog.materialize
    batches = itertools.count(1)

    def apply_and_die(*arguments: object) -> None:
        is_last = next(batches) == args.batch
        if is_last and args.delay is not None:
            threading.Timer(args.delay, kill).start()
        try:
            apply(*arguments)
        finally:
            if is_last and args.delay is None:
                kill()

    example.apply = apply_and_die
    if args.forget_seq_ids:
        stratalog.materialize = lambda records, rows: materialize(records, [r._replace(seq_id=1) for r in rows])
    example.main()


if __name__ == "__main__":
    main()
