"""Reports which lines of the protocols the swarm test runs, and how many seeds reach rare lines.

Requires `rustup component add llvm-tools`.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path

WRAPPER = Path(__file__).resolve().with_name("instrument")
ROOT = WRAPPER.parents[2]
CRATES = ROOT / "kvd/crates"
SEED_TIMEOUT_SECONDS = 900

# A line is rare if at least one seed and at most this many reach it.
RARE_SEEDS_MAX = 2

# The files and directories of each area, relative to CRATES.
AREAS = {
    "requests": [
        "coordinator/src",
        "cluster/src/proposer",
        "cluster/src/replica",
        "core/src/paxos",
        "core/src/quorum",
        "core/src/version",
    ],
    "repair": [
        "maintenance/src/repair",
        "cluster/src/node/data_loss.rs",
        "cluster/src/node/fence.rs",
        "core/src/membership/data_loss.rs",
        "core/src/repair",
    ],
    "transitions": [
        "maintenance/src/rebalance",
        "cluster/src/membership/consensus",
        "core/src/placement/history",
        "core/src/placement/history.rs",
    ],
}

# A file and a line number.
Line = tuple[Path, int]


def read_output(*command: str | Path) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True)


def build_suite() -> Path:
    variables = {"RUSTC_WORKSPACE_WRAPPER": str(WRAPPER)}
    command = ["cargo", "test", "--workspace", "--locked", "--test", "suite", "--no-run"]
    result = subprocess.run(
        command, cwd=ROOT, env=os.environ | variables, stderr=subprocess.PIPE, check=False
    )
    if result.returncode != 0:
        sys.exit(f"{result.stderr.decode()}\nthe instrumented tests do not compile")
    return ROOT / str(re.findall(r"Executable .* \((.*)\)", result.stderr.decode())[0])


def measure_seed(suite: Path, tools: Path, seed: int) -> dict[Line, bool]:
    """Returns whether the seed reaches each executable line."""
    with tempfile.TemporaryDirectory() as directory:
        raw, indexed = f"{directory}/profraw", f"{directory}/profdata"
        variables = {"KVD_SEED": str(seed), "LLVM_PROFILE_FILE": raw, "TMPDIR": directory}
        result = subprocess.run(
            [suite, "--in-process", "simulation::swarm::one_seed"],
            cwd=ROOT / "tests",
            env=os.environ | {"MIMALLOC_ALLOW_THP": "1"} | variables,
            capture_output=True,
            text=True,
            timeout=SEED_TIMEOUT_SECONDS,
            check=False,
        )
        if result.returncode != 0:
            sys.exit(f"{result.stderr}\nseed {seed} fails; fix that before measuring coverage")
        read_output(tools / "llvm-profdata", "merge", "--sparse", raw, "-o", indexed)
        options = ["--format=lcov", "--skip-functions", f"--instr-profile={indexed}"]
        sources = [CRATES / path for paths in AREAS.values() for path in paths]
        report = read_output(tools / "llvm-cov", "export", *options, suite, *sources)

    lines = {}
    for record in report.split("SF:")[1:]:
        file = Path(record.split("\n", 1)[0]).relative_to(CRATES)
        for number, count in re.findall(r"^DA:(\d+),(\d+)", record, re.MULTILINE):
            lines[file, int(number)] = count != "0"
    return lines


def print_rare_lines(seeds: Counter[Line]) -> None:
    """Prints the ranges of unreached and rare lines, each with the text of its first line."""
    print("SEEDS  LINES")
    for (file, count), run in groupby(sorted(seeds), lambda line: (line[0], seeds[line])):
        numbers = [number for _, number in run]
        if count <= RARE_SEEDS_MAX:
            text = (CRATES / file).read_text().splitlines()[numbers[0] - 1].strip()
            print(f"{count:5}  {file}:{numbers[0]}-{numbers[-1]}  {text}")


def print_summary(seeds: Counter[Line]) -> None:
    print(f"\n{'AREA':12} {'LINES':>6} {'REACHED':>8} {'RARE':>6}")
    for area, paths in AREAS.items():
        counts = [n for (file, _), n in seeds.items() if any(map(file.is_relative_to, paths))]
        reached = sum(count > 0 for count in counts) / len(counts)
        rare = sum(0 < count <= RARE_SEEDS_MAX for count in counts) / len(counts)
        print(f"{area:12} {len(counts):6} {reached:8.1%} {rare:6.1%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100, help="the number of seeds")
    options = parser.parse_args()

    tools = Path(read_output("rustc", "--print", "target-libdir").strip()).with_name("bin")
    if not (tools / "llvm-cov").exists():
        sys.exit(f"llvm-cov is not in {tools}; install it with: rustup component add llvm-tools")
    suite = build_suite()
    numbers = range(options.first_seed, options.first_seed + options.seeds)
    seeds: Counter[Line] = Counter()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for lines in pool.map(lambda seed: measure_seed(suite, tools, seed), numbers):
            seeds.update({line: int(is_reached) for line, is_reached in lines.items()})
    print_rare_lines(seeds)
    print_summary(seeds)


if __name__ == "__main__":
    main()
