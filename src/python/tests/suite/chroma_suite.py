"""A pytest plug-in that compares stratalog with stock Chroma on Chroma's tests. See ``../chroma_suite``."""

import json
import os
import zlib
from pathlib import Path

MODE, STOCK = os.environ["SUITE_MODE"], "SUITE_STOCK" in os.environ
os.environ["CHROMA_INTEGRATION_TEST_ONLY" if MODE == "server" else "CHROMA_RUST_BINDINGS_TEST_ONLY"] = "1"
pytest_plugins = [f"{MODE}_mode"]

import hypothesis
import numpy as np
import pytest
from chromadb.utils.embedding_functions import ONNXMiniLM_L6_V2

RESULTS = Path(os.environ["SUITE_RESULTS"])
PUBLIC_SERVERS = {"system_ssl", "system_auth", "system_wrong_auth", "system_authn_rbac_authz"}
"""These fixtures listen on every interface."""
INTENDED = {"embedded": "test_add_large_exceeding"}
"""The embedded client splits a call that Chroma refuses as too large."""
BOUNDS = {
    "max_examples": int(os.environ.get("EXAMPLES", 10)),
    "derandomize": True,
    "database": None,
    "deadline": None,
    "phases": [hypothesis.Phase.explicit, hypothesis.Phase.generate],
    "suppress_health_check": list(hypothesis.HealthCheck),
    "verbosity": hypothesis.Verbosity.normal,
}

results: dict[str, tuple[str, str]] = {}
"""The outcome and the traceback of each test."""


def embed(self, input):
    """Replace the default model, which Chroma would download."""
    seeds = (zlib.crc32(text.encode(errors="replace")) for text in input)
    return [np.random.default_rng(seed).random(384, np.float32) for seed in seeds]


ONNXMiniLM_L6_V2.__call__ = embed


def pytest_collection(session):
    hypothesis.settings.register_profile("bounded", **BOUNDS)
    hypothesis.settings.load_profile("bounded")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if PUBLIC_SERVERS.isdisjoint(item.fixturenames)]
    if STOCK:
        ours = json.loads(RESULTS.read_text())
        items[:] = [item for item in items if ours[item.nodeid][0] != "passed"]
    for item in items:
        if settings := getattr(item.function, "_hypothesis_internal_use_settings", None):
            # Chroma allows only one or two examples in the tests that add tens of thousands of records.
            bounds = {**BOUNDS, "max_examples": min(settings.max_examples, BOUNDS["max_examples"])}
            item.function._hypothesis_internal_use_settings = hypothesis.settings(settings, **bounds)


def pytest_runtest_logreport(report):
    if results.get(report.nodeid, ("passed",))[0] == "passed":
        results[report.nodeid] = (report.outcome, report.longreprtext)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_sessionfinish(session, exitstatus):
    yield
    if not STOCK:
        RESULTS.write_text(json.dumps(results))
    elif exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED):
        ours = json.loads(RESULTS.read_text())
        different = [
            test
            for test, (outcome, _) in results.items()
            if outcome != ours[test][0] and not (MODE in INTENDED and INTENDED[MODE] in test)
        ]
        for test in different:
            print(f"\n{test} {results[test][0]} on stock Chroma, but {ours[test][0]} here:\n{ours[test][1]}")
        print(f"{len(different)} of {len(ours)} tests differ from stock Chroma")
        session.exitstatus = int(bool(different))
