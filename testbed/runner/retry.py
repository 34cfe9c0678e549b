"""retry.py cargo nextest run FLAG... --filterset EXPRESSION -- FILTER...: runs the tests, and again what has timed out.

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
# Nextest's exit code if tests have failed, and not their build.
TESTS_FAILED = 100

# The place and the first line of the message. The rigs print logs with a bar before each line.
PANIC = re.compile(r"^(.*)panicked at (.*)\n?(.*)", re.MULTILINE)
TEST_CODE = re.compile(r"^testbed/|(^|/)tests/")
TIMEOUT = re.compile(r"gave up (after \d+ s )?waiting for|`Err` value: TimedOut\b")
# These only pass on a panic of another thread or process, which is judged by itself.
CONSEQUENCE = re.compile(r"a scoped thread panicked|: Any \{ \.\. \}$|^(the test|these cases) failed")
CRASH = re.compile(r"an invariant is broken|has overflowed its stack|SIG(SEGV|ABRT|BUS|ILL)")


@dataclass(frozen=True)
class Result:
    binary: str
    name: str
    failure: str | None
    output: str

    def has_only_timed_out(self) -> bool:
        if CRASH.search(self.output):
            return False

        has_timed_out = self.failure == "test timeout"
        for before, place, message in PANIC.findall(self.output):
            if not before.startswith("thread ") or not TEST_CODE.search(place):
                return False
            if TIMEOUT.search(message) and not message.startswith("assertion"):
                has_timed_out = True
            elif not CONSEQUENCE.search(message):
                return False
        return has_timed_out


def run(command: list[str]) -> tuple[int, list[Result]]:
    """Returns nextest's exit code, and the results of the tests that it ran."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "junit.xml")
        settings = Path(folder, "nextest.toml")
        settings.write_text(f"[profile.default.junit]\npath = '{report}'\nstore-success-output = true\n")

        end = command.index("--")
        code = subprocess.call([*command[:end], f"--tool-config-file=retry:{settings}", *command[end:]])
        cases = ElementTree.parse(report).findall(".//testcase") if report.exists() else []
    return code, [result_of(case) for case in cases]


def result_of(case: ElementTree.Element) -> Result:
    failures = [child.get("type", child.tag) for child in case if child.tag in ("failure", "error")]
    output = case.findtext("system-out", "") + "\n" + case.findtext("system-err", "")
    return Result(case.attrib["classname"], case.attrib["name"], next(iter(failures), None), output)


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
    code, results = run(command)
    failed = [result for result in results if result.failure]
    if code != TESTS_FAILED or not failed:
        return code

    final = [result.name for result in failed if not result.has_only_timed_out()]
    if final:
        print(f"no second try, because this is no mere timeout: {', '.join(final)}")
        return code
    if len(failed) > RETRIES_MAX:
        print(f"no second try, because more than {RETRIES_MAX} tests have timed out")
        return code

    for first in failed:
        alone = command.copy()
        alone[alone.index("--filterset") + 1] = f"binary_id(={first.binary}) & test(={first.name})"
        code, results = run(alone)
        if code != 0:
            return code

        folder = keep_logs(first, results[0])
        print(f"FLAKY {first.name}: it timed out, and then passed alone. Both logs are in {folder}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
