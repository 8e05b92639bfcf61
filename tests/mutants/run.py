"""Plants each bug of the catalogue in a copy of the source, and reports which test detects it.

All bugs are compiled into one build, in which the variable KVD_PLANTED selects the active one.
"""

import argparse
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import tomllib

CATALOGUE = Path(__file__).resolve().parent
ROOT = CATALOGUE.parent.parent
SOURCE = ROOT / "target/mutants/source"
GROUPS = ["study", "transitions", "integrity", "blind"]
SWARM_TEST = "guarantees_hold_under_overlapping_faults"

# The expression that replaces the token PLANTED in an edit.
SWITCH = (
    "({{ static IS_PLANTED: std::sync::LazyLock<bool> = std::sync::LazyLock::new("
    '|| std::env::var("KVD_PLANTED").is_ok_and(|name| name == "{name}")); *IS_PLANTED }})'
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


def build(targets: list[str]) -> None:
    result = cargo_test([*targets, "--no-run"])
    if result.returncode != 0:
        sys.exit(f"{result.stdout}\nthe source with the planted bugs does not compile")


def run_swarm(name: str, seeds: range) -> str | None:
    """Describes the first seed that fails with the bug `name`, if there is one."""
    result = cargo_test(
        ["--test", "suite", "--", "--nocapture", SWARM_TEST],
        KVD_PLANTED=name,
        KVD_SEEDS=f"{seeds.start}..{seeds.stop}",
        KVD_FIRST_FAILURE="1",
    )
    failures = re.findall(r"^seed (\d+): ([^:]+):", result.stdout, re.MULTILINE)
    if not failures and result.returncode != 0:
        sys.exit(f"{result.stdout}\nthe swarm test failed, but not in a seed")
    if not failures:
        return None
    seed, checker = min((int(seed), checker) for seed, checker in failures)
    return f"swarm after {seed - seeds.start + 1} seeds ({checker})"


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
    build(["--test", "suite"])

    seeds = range(options.first_seed, options.first_seed + options.seeds)
    if failure := run_swarm("", seeds):
        sys.exit(f"the {failure} fails without any planted bug, so a score would mean nothing")

    missed = 0
    for bug in bugs:
        if options.names and not {bug.name, bug.group} & set(options.names):
            continue
        detector = run_swarm(bug.name, seeds) or run_listed_tests(bug)
        missed += detector is None
        print(f"{bug.group:12} {bug.name:44} {detector or 'NOT DETECTED'}", flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
