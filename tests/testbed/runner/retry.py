"""Runs tests, and again what has timed out.

    retry.py cargo nextest run FLAG... --filterset EXPRESSION -- FILTER...
    retry.py pytest FOLDER FLAG...

A timeout may be the machine's fault, so such a test gets a second try, alone. Any other failure is final: wrong data
that does not come back is a worse bug than one that does. The logs of both tries are kept, as a bug report.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

# More timeouts than this are no accident, and to repeat them would take too long.
RETRIES_MAX = 3
# The tests whose logs are kept. The oldest go first.
KEPT_MAX = 100

# The place and the first line of the message. The rigs print logs with a bar before each line.
PANIC = re.compile(r"^(.*)panicked at (.*)\n?(.*)", re.MULTILINE)
TEST_CODE = re.compile(r"^testbed/|(^|/)tests/")
TIMEOUT = re.compile(r"gave up (after \d+ s )?waiting for|`Err` value: TimedOut\b")
# These only pass on a panic of another thread or process, which is judged by itself.
CONSEQUENCE = re.compile(r"a scoped thread panicked|: Any \{ \.\. \}$|^(the test|these cases) failed")
# How pytest sums up a timeout of the rig, of a command or of the browser.
PYTHON_TIMEOUT = re.compile(r'(failed on setup with ")?[\w.]*Timeout(Error|Expired)\b')
CRASH = re.compile(r"an invariant is broken|has overflowed its stack|SIG(SEGV|ABRT|BUS|ILL)")


@dataclass(frozen=True)
class Result:
    binary: str
    name: str
    failures: list[str]
    output: str

    def has_only_timed_out(self) -> bool:
        if CRASH.search(self.output):
            return False

        has_timed_out = all(failure == "test timeout" or PYTHON_TIMEOUT.match(failure) for failure in self.failures)
        for before, place, message in PANIC.findall(self.output):
            if not before.startswith("thread ") or not TEST_CODE.search(place):
                return False
            if TIMEOUT.search(message) and not message.startswith("assertion"):
                has_timed_out = True
            elif not CONSEQUENCE.search(message):
                return False
        return has_timed_out


@dataclass(frozen=True)
class Nextest:
    command: list[str]
    # The exit code if tests have failed, and not their build.
    TESTS_FAILED = 100

    def call(self, report: Path, only: Result | None) -> int:
        settings = report.with_name("nextest.toml")
        settings.write_text(f"[profile.default.junit]\npath = '{report}'\nstore-success-output = true\n")

        command = self.command.copy()
        command.insert(command.index("--"), f"--tool-config-file=retry:{settings}")
        if only:
            command[command.index("--filterset") + 1] = f"binary_id(={only.binary}) & test(={only.name})"
        return subprocess.call(command)


@dataclass(frozen=True)
class Pytest:
    command: list[str]
    TESTS_FAILED = 1

    def call(self, report: Path, only: Result | None) -> int:
        _, folder, *flags = self.command
        tests = f"{folder}/{only.binary}.py::{only.name}" if only else folder
        reporting = [f"--rootdir={folder}", f"--junit-xml={report}", "--override-ini=junit_logging=all"]
        return subprocess.call([sys.executable, "-B", "-m", "pytest", tests, *flags, *reporting])


def run(harness: Nextest | Pytest, only: Result | None = None) -> tuple[int, list[Result]]:
    """Returns the exit code of the harness, and the results of the tests that it ran."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "junit.xml")
        code = harness.call(report, only)
        cases = ElementTree.parse(report).findall(".//testcase") if report.exists() else []
    return code, [result_of(case) for case in cases]


def result_of(case: ElementTree.Element) -> Result:
    failed = [child for child in case if child.tag in ("failure", "error")]
    failures = [child.get("type") or child.get("message", "") for child in failed]
    output = "\n".join(child.text or "" for child in case)
    return Result(case.attrib["classname"], case.attrib["name"], failures, output)


def keep_logs(first: Result, second: Result) -> Path:
    flaky = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "drystone", "flaky")
    flaky.mkdir(parents=True, exist_ok=True)

    stem = f"{time.strftime('%Y%m%d-%H%M%S')}-{first.name.replace('::', '.')}"
    (flaky / f"{stem}.first.log").write_text(first.output)
    (flaky / f"{stem}.second.log").write_text(second.output)

    for old in sorted(flaky.glob("*.log"))[: -2 * KEPT_MAX]:
        old.unlink()
    return flaky


def main(command: list[str]) -> int:
    harness = Pytest(command) if command[0] == "pytest" else Nextest(command)
    code, results = run(harness)
    failed = [result for result in results if result.failures]
    if code != harness.TESTS_FAILED or not failed:
        return code

    final = [result.name for result in failed if not result.has_only_timed_out()]
    if final:
        print(f"no second try, because this is no mere timeout: {', '.join(final)}")
        return code
    if len(failed) > RETRIES_MAX:
        print(f"no second try, because more than {RETRIES_MAX} tests have timed out")
        return code

    for first in failed:
        code, results = run(harness, only=first)
        if code != 0:
            return code

        folder = keep_logs(first, results[0])
        print(f"FLAKY {first.name}: it timed out, and then passed alone. Both logs are in {folder}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
