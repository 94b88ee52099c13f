"""Runs the store with which ``docs/guide/vector-database.md`` begins, as the example programs run theirs."""

import re
from pathlib import Path

from feeding import check_record, main

GUIDE = Path(__file__).parents[4] / "docs/guide/vector-database.md"
guide = {}
exec(re.findall(r"^```python\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL)[0], guide)


class SQLite(guide["SQLite"]):
    def __init__(self, directory):
        Path(directory).mkdir(exist_ok=True)
        super().__init__(Path(directory, "store.db"))

    def check(self, record):
        check_record(record, 384)

    def close(self):
        pass


if __name__ == "__main__":
    main(SQLite, "sqlite", writers=4)
