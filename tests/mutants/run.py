"""Plants each bug of the catalogue in a copy of the source, and reports which test detects it.

All bugs are compiled into one build, in which the variable KVD_PLANTED selects the active one.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import tomllib

CATALOGUE = Path(__file__).resolve().parent
ROOT = CATALOGUE.parent.parent
SOURCE = ROOT / "target/mutants/source"
GROUPS = ["study", "transitions", "integrity", "pipeline", "invariants", "blind"]
ONE_SEED_TEST = "simulation::swarm::one_seed"
SEED_TIMEOUT_SECONDS = 600

# The expression that replaces the token PLANTED in an edit. It reports its first evaluation.
SWITCH = (
    "({{ static IS_PLANTED: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {{"
    'if std::env::var_os("KVD_SEED").is_some() {{ eprintln!("reached the site of {name}"); }}'
    'std::env::var("KVD_PLANTED").is_ok_and(|name| name == "{name}") }}); *IS_PLANTED }})'
)


@dataclass
class Edit:
    file: str
    find: str
    replace: str


@dataclass
class Bug:
    name: str
    group: str
    edits: list[Edit]
    # The tests outside the swarm that should detect the bug, as TARGET::FILTER.
    tests: list[str]


@dataclass
class Run:
    """The result of one seed of the swarm test."""

    seed: int
    # The name of the checker that failed.
    violated: str | None
    # The bugs whose PLANTED expression was evaluated.
    reached: set[str]


def load_catalogue() -> list[Bug]:
    bugs = []
    for group in GROUPS:
        for entry in tomllib.loads((CATALOGUE / f"{group}.toml").read_text())["bug"]:
            edits = [Edit(**edit) for edit in entry["edit"]]
            bugs.append(Bug(entry["name"], group, edits, entry.get("tests", [])))
    return bugs


def plant(bugs: list[Bug]) -> dict[str, bytes]:
    """Returns the new contents of every file that a bug changes."""
    texts: dict[str, str] = {}
    for bug in bugs:
        for edit in bug.edits:
            text = texts.get(edit.file) or (ROOT / edit.file).read_text()
            if text.count(edit.find) != 1:
                sys.exit(
                    f"cannot plant {bug.name}: {edit.file} contains {edit.find!r} "
                    f"{text.count(edit.find)} times instead of once; update {bug.group}.toml"
                )
            planted = edit.replace.replace("PLANTED", SWITCH.format(name=bug.name))
            texts[edit.file] = text.replace(edit.find, planted)
    return {file: text.encode() for file, text in texts.items()}


def copy_source(changed: dict[str, bytes]) -> None:
    """Updates the copy. Unchanged files keep their times, so that Cargo does not rebuild them."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for file in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        original, copy = ROOT / file, SOURCE / file
        if not original.is_file():
            continue
        contents = changed.get(file) or original.read_bytes()
        if not copy.exists() or copy.read_bytes() != contents:
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(contents)
            copy.chmod(original.stat().st_mode)


def cargo_test(arguments: list[str], **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["cargo", "test", "--workspace", "--locked", *arguments],
        cwd=SOURCE,
        env=os.environ | {"KVD_TIER": "full"} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def build(targets: list[str]) -> str:
    """Builds the tests, and returns Cargo's output."""
    result = cargo_test([*targets, "--no-run"])
    if result.returncode != 0:
        sys.exit(f"{result.stdout}\nthe source with the planted bugs does not compile")
    return result.stdout


def build_suite() -> Path:
    paths = re.findall(r"Executable .* \((.*)\)", build(["--test", "suite"]))
    return SOURCE / str(paths[0])


def run_seed(suite: Path, seed: int, planted: str = "") -> Run:
    # A failed run does not remove its files.
    with tempfile.TemporaryDirectory() as directory:
        variables = {"KVD_SEED": str(seed), "KVD_PLANTED": planted, "TMPDIR": directory}
        try:
            result = subprocess.run(
                [suite, "--in-process", ONE_SEED_TEST],
                cwd=SOURCE / "tests",
                env=os.environ | {"MIMALLOC_ALLOW_THP": "1"} | variables,
                capture_output=True,
                text=True,
                timeout=SEED_TIMEOUT_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return Run(seed, "termination", set())

    reached = set(re.findall(r"^reached the site of (\S+)$", result.stderr, re.MULTILINE))
    if result.returncode == 0:
        return Run(seed, None, reached)
    checker = re.search(r"^violation of ([^:]+):", result.stderr, re.MULTILINE)
    return Run(seed, checker[1] if checker else "termination", reached)


def run_until_failure(suite: Path, seeds: Iterable[int], planted: str = "") -> list[Run]:
    """Runs the seeds in order on all CPUs. Only the last run that is returned can have failed."""
    runs = []
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for run in pool.map(lambda seed: run_seed(suite, seed, planted), seeds):
            runs.append(run)
            if run.violated:
                pool.shutdown(cancel_futures=True)
                break
    return runs


def run_swarm(suite: Path, bug: Bug, controls: list[Run]) -> str | None:
    """Describes the first seed that fails with the bug, if there is one."""
    # The simulation is deterministic, so a seed that never reaches the bug would pass again.
    seeds = [control.seed for control in controls if bug.name in control.reached]
    for run in run_until_failure(suite, seeds, bug.name):
        if run.violated:
            return f"swarm after {run.seed - controls[0].seed + 1} seeds ({run.violated})"
    return None


def run_listed_tests(bug: Bug) -> str | None:
    """Returns the first listed test that fails with the bug and passes without it."""
    for test in bug.tests:
        target, pattern = test.split("::", 1)
        selection = ["--lib"] if target.startswith("kvd_") else ["--test", target]
        build([] if target == "suite" else selection)  # a system test also needs the programs
        arguments = [*selection, "--", pattern]
        if cargo_test(arguments, KVD_PLANTED=bug.name).returncode == 0:
            continue
        if cargo_test(arguments).returncode != 0:
            sys.exit(f"{test} fails without any planted bug")
        return test
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="the bugs or groups to run; by default, all")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100, help="the number of seeds for each bug")
    parser.add_argument("--check", action="store_true", help="only check that the bugs apply")
    options = parser.parse_args()

    bugs = load_catalogue()
    changed = plant(bugs)
    if options.check:
        return 0
    if unknown := set(options.names) - {bug.name for bug in bugs} - set(GROUPS):
        parser.error(f"no bug or group is named {', '.join(sorted(unknown))}")
    copy_source(changed)
    suite = build_suite()

    seeds = range(options.first_seed, options.first_seed + options.seeds)
    controls = run_until_failure(suite, seeds)
    if controls[-1].violated:
        sys.exit(f"seed {controls[-1].seed} fails without a planted bug, so there is no score")

    missed = 0
    for bug in bugs:
        if options.names and not {bug.name, bug.group} & set(options.names):
            continue
        detector = run_swarm(suite, bug, controls) or run_listed_tests(bug)
        missed += detector is None
        print(f"{bug.group:12} {bug.name:44} {detector or 'NOT DETECTED'}", flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
