"""The gate's second try for these tests, with their own hooks around a test that fails at its first try only."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
TEST = """
import os, rig
def test_it(tmp_path):
    rig.PATIENCE_S = 0
    (tmp_path / "host1.log").write_text({log!r})
    if not os.path.exists("tried"):
        os.mkdir("tried")
        {failure}
"""
WAIT = "rig.until(lambda: False)"


@pytest.mark.parametrize(
    ("failure", "log", "is_retried"),
    [(WAIT, "peering", True), ("assert 1 == 2", "peering", False), (WAIT, "thread panicked at lib.rs", False)],
)
def test_only_a_timeout_gets_a_second_try(tmp_path, failure, log, is_retried):
    for name in ("browser.py", "conftest.py", "rig.py"):
        shutil.copy(HERE / name, tmp_path)
    (tmp_path / "test_once.py").write_text(TEST.format(failure=failure, log=log))

    command = [sys.executable, str(HERE.parents[3] / "tests/testbed/runner/retry.py"), "pytest", ".", "--basetemp=tmp"]
    variables = {**os.environ, "XDG_CACHE_HOME": str(tmp_path)}
    ended = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)

    assert f"| {log}" in ended.stdout
    assert ("FLAKY test_it" if is_retried else "no mere timeout: test_it") in ended.stdout
    assert (ended.returncode == 0) == is_retried
