"""Runs the Python examples in the READMEs, guides and docstrings."""

import doctest
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType

import pytest
import stratalog

from .conftest import service

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", ROOT / "src/python/README.md", *sorted(ROOT.glob("docs/guide/*.md"))]
PAGES.remove(ROOT / "docs/guide/queries.md")  # Each of its examples needs a database. See feeds/queries.py.
CODE_BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
EXAMPLE_ADDRESS = "127.0.0.1:50051"


@pytest.mark.parametrize(
    "page", [str(page.relative_to(ROOT)) for page in PAGES if CODE_BLOCK.search(page.read_text())]
)
def test_markdown_examples(page: str, tmp_path: Path) -> None:
    """Run a page's code blocks as one script in an empty directory, with a service if they need one."""
    script = "\n".join(CODE_BLOCK.findall((ROOT / page).read_text()))
    with ExitStack() as stack:
        if EXAMPLE_ADDRESS in script:
            url = stack.enter_context(service(tmp_path / "service"))
            script = script.replace(EXAMPLE_ADDRESS, url.removeprefix("http://"))
        subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=600)


@pytest.mark.parametrize("module", [stratalog, stratalog.ingest, stratalog.log, stratalog.rows])
def test_docstring_examples(module: ModuleType) -> None:
    results = doctest.testmod(module)
    assert results.attempted > 0 and results.failed == 0
