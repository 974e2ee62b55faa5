"""Usage: runner.py BUILT BIN PATTERN. See `run`.

Each test gets a process, a network namespace and a pid namespace of its own. So tests with fixed ports can run side by
side, a panic ends only one test, and no server outlives its test.
"""

import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

BUILT, BIN, PATTERN = sys.argv[1:]
PACKAGES = ["common", "e2e"]
LOGS = Path(tempfile.mkdtemp(prefix="etcd-tests."))
# Tests that run at once. Some have time limits, so each gets a processor.
JOBS = min(len(os.sched_getaffinity(0)), 4)
VERDICT = re.compile(r"^\s*--- (PASS|FAIL|SKIP): (\S+) \(", re.MULTILINE)


def read_differences():
    lines = Path("differences.txt").read_text().splitlines()
    rules = [line.split(None, 2) for line in lines if line and not line.startswith("#")]
    for rule in rules:
        if len(rule) < 3 or rule[0] not in ("fails", "racy", "omit"):
            sys.exit(f"differences.txt: a line needs a kind, a pattern and a reason: {' '.join(rule)}")
    return rules


DIFFERENCES = read_differences()


def is_listed(test, *kinds):
    patterns = (pattern for kind, pattern, _ in DIFFERENCES if kind in kinds)
    return any(fnmatchcase(test, pattern) or fnmatchcase(test, pattern + "/*") for pattern in patterns)


def call(package, flags, **options):
    """Runs the package's test program in namespaces of its own."""
    isolate = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if os.geteuid() != 0:
        isolate.append("--map-root-user")
    # The shell stays as process 1 of the namespace. When it ends, the kernel ends all other processes there.
    shell = ["sh", "-c", 'ip link set lo up && "$@"; exit $?', "sh"]
    command = [*isolate, *shell, f"{BUILT}/{package}.test", f"-bin-dir={BIN}", *flags]
    # The name is short, because the tests create unix sockets below it.
    with tempfile.TemporaryDirectory(prefix="t") as scratch:
        # EXPECT_DEBUG copies the servers' logs into the test's output.
        variables = {**os.environ, "TMPDIR": scratch, "EXPECT_DEBUG": "true"}
        directory = f"{BUILT}/tests/{package}"
        return subprocess.run(command, cwd=directory, env=variables, stdin=subprocess.DEVNULL, **options)


def tests_of(package):
    listed = call(package, ["-test.list=^Test"], check=True, stdout=subprocess.PIPE, text=True)
    return [f"{package}/{name}" for name in listed.stdout.split() if name.startswith("Test")]


def outcome_of(package, name, output):
    """The exit code does not count, because etcd's check for leaked goroutines fails some tests that run alone."""
    verdicts = {test: verdict for verdict, test in VERDICT.findall(output)}
    failed = [test for test, verdict in verdicts.items() if verdict == "FAIL"]
    innermost = [test for test in failed if not any(other.startswith(test + "/") for other in failed)]
    if name not in verdicts:
        # A panic or the timeout has ended the program.
        innermost.append(name)
    if innermost:
        is_intended = all(is_listed(f"{package}/{test}", "fails", "racy") for test in innermost)
        return "failed as listed" if is_intended else "FAILED"
    of_test = verdicts.pop(name)
    if of_test == "SKIP" or set(verdicts.values()) == {"SKIP"}:
        return "skipped by etcd"
    return "passed, but listed as failing" if is_listed(f"{package}/{name}", "fails") else "passed"


def run(test):
    if is_listed(test, "omit"):
        return "omitted"
    package, name = test.split("/")
    log = LOGS / f"{package}.{name}.log"
    with log.open("w") as output:
        flags = ["-test.v", "-test.timeout=10m", f"-test.run=^{name}$"]
        call(package, flags, stdout=output, stderr=subprocess.STDOUT)
    outcome = outcome_of(package, name, log.read_text(errors="replace"))
    print(f"{outcome}: {test}", flush=True)
    return outcome


def main():
    print(f"==> the output of each test goes to {LOGS}", flush=True)
    tests = [test for package in PACKAGES for test in tests_of(package) if re.search(PATTERN, test)]
    with ThreadPoolExecutor(JOBS) as pool:
        outcomes = list(pool.map(run, tests))

    print()
    for outcome, count in Counter(outcomes).most_common():
        print(f"{count:4} {outcome}")
    failed = [test for test, outcome in zip(tests, outcomes) if outcome == "FAILED"]
    if failed:
        sys.exit(f"==> these tests of etcd failed (see {LOGS}): {' '.join(failed)}")
    if "passed" not in outcomes:
        sys.exit("==> no test passed")


main()
