"""The second try, with the real nextest on a small crate whose tests fail at their first try only."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

WAIT = 'panic!("gave up waiting for a leader")'
RETRIED = {
    "wait": WAIT,
    "wait_in_a_thread": f"std::thread::spawn(|| {WAIT}).join().unwrap()",
    "hang": "loop { std::thread::park() }",
}
FINAL = {
    "wrong_byte": "assert_eq!([1, 2], [1, 3])",
    "wrong_byte_before_a_wait": f"let _ = std::thread::spawn(|| assert_eq!(1, 2)).join(); {WAIT}",
    "panic_of_a_node": f'eprintln!("| thread core-0 panicked at engine/src/lib.rs:1:1:"); {WAIT}',
    "panic_of_a_library": "product::give_up()",
    "broken_invariant_before_a_hang": 'eprintln!("| an invariant is broken"); loop { std::thread::park() }',
    "abort": "std::process::abort()",
}
FILES = {
    "Cargo.toml": '[package]\nname = "product"\nedition = "2021"\n[workspace]\n',
    ".config/nextest.toml": "[[profile.default.overrides]]\nfilter = 'test(hang)'\n"
    "slow-timeout = { period = '5s', terminate-after = 1 }\n",
    "src/lib.rs": f"pub fn give_up() {{ {WAIT} }}\n",
    "tests/it.rs": f"#[test] fn always() {{ {WAIT} }}\n"
    + "".join(
        f'#[test] fn {name}() {{ if std::fs::create_dir("{name}").is_ok() {{ {body} }} }}\n'
        for name, body in {**RETRIED, **FINAL}.items()
    ),
}


class SecondTry(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.crate = Path(folder.name)
        for name, text in FILES.items():
            (self.crate / name).parent.mkdir(exist_ok=True)
            (self.crate / name).write_text(text)

    def assert_run(self, test: str, passes: bool, words: str) -> None:
        nextest = ["cargo", "nextest", "run", "--target-dir", "target", "--filterset", f"test(={test})", "--"]
        command = [sys.executable, str(Path(__file__).resolve().with_name("retry.py")), *nextest]
        variables = {**os.environ, "XDG_CACHE_HOME": str(self.crate)}
        ended = subprocess.run(command, cwd=self.crate, env=variables, capture_output=True, text=True)

        printed = ended.stdout + ended.stderr
        assert (ended.returncode == 0) == passes, printed
        assert words in printed, printed
        assert len(list(self.crate.glob(f"drystone/flaky/*-{test}.*.log"))) == (2 if passes else 0)

    def test_a_timeout_gets_one_and_leaves_both_logs(self) -> None:
        for test in RETRIED:
            self.assert_run(test, passes=True, words=f"FLAKY {test}:")
        assert "a leader" in next(self.crate.glob("drystone/flaky/*-wait.first.log")).read_text()

    def test_a_second_timeout_is_final(self) -> None:
        self.assert_run("always", passes=False, words="gave up waiting")

    def test_no_other_failure_gets_one(self) -> None:
        for test in FINAL:
            self.assert_run(test, passes=False, words=f"no mere timeout: {test}")


if __name__ == "__main__":
    unittest.main()
