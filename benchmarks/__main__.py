"""Measure jobrunner beside other systems, or beside another version of itself.

A run installs the pinned systems, generates the data, lets the sides take turns, and checks that their answers agree.
Tables of times give seconds unless a row names its unit. In parentheses is jobrunner's figure divided by that side's,
so below 1 jobrunner is faster. A dagger marks a much slower side, which ran only once.
"""

import argparse
import signal
import sys
import textwrap

from benchmarks.runner.catalog import MODULES, benchmark_named, summary_of
from benchmarks.runner.definition import Benchmark, BenchmarkError
from benchmarks.runner.installation import CACHE, generated_data, source_tree
from benchmarks.runner.pages import generated_files, report
from benchmarks.runner.records import has_uncommitted_code, save_record
from benchmarks.runner.rounds import install_sides, measure
from jobrunner.support.system.signals import signals_as_interrupts

_EXAMPLES = f"""examples:
  python -m benchmarks run wordcount                          one benchmark, with all of its sides
  python -m benchmarks run faults                             what a killed worker or driver costs in each system
  python -m benchmarks run tpch --only q1,q3 --sides duckdb   some workloads, beside one system
  python -m benchmarks run tiny everyday --base main          this tree against a commit or a checkout
  python -m benchmarks run all --tiny                         check that everything works
  python -m benchmarks record all                             measure the published figures anew

Environments and data stay in {CACHE}, which you can delete."""


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"expected a positive integer, not {text!r}")
    return int(text)


def _comma_separated(text: str) -> list[str]:
    return [_option_name(word) for word in text.split(",")]


def _option_name(name: str) -> str:
    return name.lower().replace(" ", "-")


def make_parser() -> argparse.ArgumentParser:
    layout = {"epilog": _EXAMPLES, "formatter_class": argparse.RawDescriptionHelpFormatter}
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__, **layout)
    parser.set_defaults(only=None, sides=None, base=None, tiny=False)
    commands = parser.add_subparsers(title="commands", dest="command", metavar="COMMAND", required=True)
    commands.add_parser("list", help="show the benchmarks, with their workloads and sides")
    run = commands.add_parser("run", help="measure, and print the tables", **layout)
    record = commands.add_parser("record", help="measure, save the records, and update the pages", **layout)
    prepare = commands.add_parser("prepare", help="only install the systems and generate the data", **layout)
    commands.add_parser("pages", help="rewrite the tables and the chart from the records")
    for command in (run, record, prepare):
        command.add_argument("names", nargs="+", choices=[*MODULES, "all"], metavar="BENCHMARK", help="%(choices)s")
        command.add_argument("--size", type=_positive, help="size of the input, in the unit that `list` shows")
        command.add_argument("--rounds", type=_positive, help="how often each side runs")
    run.add_argument("--only", type=_comma_separated, metavar="WORKLOAD,...", help="run only these workloads")
    run.add_argument("--sides", type=_comma_separated, metavar="SIDE,...", help="run only these beside jobrunner")
    run.add_argument("--base", metavar="COMMIT|DIR", help="compare with that jobrunner instead of other systems")
    run.add_argument("--tiny", action="store_true", help="one round at a size that only shows whether it works")
    return parser


def selection(name: str, options: argparse.Namespace) -> Benchmark:
    """Return the part of a benchmark that the options ask for."""
    benchmark = benchmark_named(name)
    if options.tiny:
        benchmark = benchmark._replace(size=benchmark.tiny_size, rounds=1)
    side_names = [_option_name(side.name) for side in benchmark.sides]
    for kind, asked, known in (("workload", options.only, benchmark.workloads), ("side", options.sides, side_names)):
        for word in asked or ():
            if word not in known:
                raise BenchmarkError(f"{name} has no {kind} {word!r}; choose from {', '.join(known)}")
    ours, *others = benchmark.sides
    if options.sides or options.base:
        others = [side for side in others if _option_name(side.name) in (options.sides or ())]
    return benchmark._replace(
        workloads=options.only or benchmark.workloads,
        sides=[ours, *others],
        size=options.size or benchmark.size,
        rounds=options.rounds or benchmark.rounds,
    )


def print_list() -> None:
    for name in MODULES:
        benchmark = benchmark_named(name)
        print(f"{name}: {summary_of(name)}")
        print(f"  --size  {benchmark.size} ({benchmark.unit})")
        print(f"  --sides {', '.join(_option_name(side.name) for side in benchmark.sides)}")
        print(textwrap.fill(f"  --only  {', '.join(benchmark.workloads)}", 110, subsequent_indent=" " * 10), end="\n\n")


def write_pages() -> None:
    for path, text in generated_files().items():
        path.write_text(text)


def run_benchmarks(options: argparse.Namespace) -> int:
    """Return 1 if any benchmark has failed. The others still run."""
    names = MODULES if "all" in options.names else options.names
    benchmarks = {name: selection(name, options) for name in names}
    if options.command == "record" and has_uncommitted_code():
        raise BenchmarkError("a record names the commit that it measures: commit your changes first")
    base = source_tree(options.base) if options.base else None

    status = 0
    for name, benchmark in benchmarks.items():
        try:
            sides = install_sides(benchmark, base)
            data = generated_data(benchmark)
            if options.command == "prepare":
                continue
            record = measure(benchmark, sides, data)
        except BenchmarkError as error:
            print(f"error: {name}: {error}", file=sys.stderr)
            status = 1
            continue

        print(f"\n{report(name, record)}\n", flush=True)
        if options.command == "record":
            save_record(name, record)
            write_pages()
    return status


# A trial's processes do not get these signals, so the runner must live to end them.
@signals_as_interrupts()
def main() -> None:
    parser = make_parser()
    options = parser.parse_args()
    try:
        if options.command == "list":
            # A reader such as `head` may exit first.
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            print_list()
        elif options.command == "pages":
            write_pages()
        else:
            sys.exit(run_benchmarks(options))
    except BenchmarkError as error:
        parser.exit(2, f"error: {error}\n")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
