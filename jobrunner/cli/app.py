"""The command table, and the mapping from errors to messages and exit statuses."""

import gc
import sys
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import jobrunner
from jobrunner.cli.help import JobCommand, write_section
from jobrunner.cli.output.stdio import redirect_to_devnull
from jobrunner.support.errors import INTERRUPTED, JobrunnerError, SpecError
from jobrunner.support.failpoints import NAMES
from jobrunner.support.system.files import name_in_errors
from jobrunner.support.system.gc_pause import gc_paused

_HELP = (
    "Run batch jobs in Python. Output is complete and written exactly once, even if machines fail.\n\n"
    "\b\n"
    "Examples:\n"
    "  jobrunner run pipeline.py --output revenue             run a dataset locally, with no setup\n"
    "  jobrunner run wordcount.py books/ --output counts      run map and reduce functions\n"
    "  jobrunner cluster up --workers 4                       start a local cluster\n"
    "  jobrunner submit wordcount.py books/ --output counts   submit a job and print its id\n"
    "  jobrunner wait JOB                                     wait for the job to finish\n"
    "  jobrunner logs JOB --failed                            show the logs of failed attempts\n"
    "  jobrunner replay ATTEMPT --pdb                         debug a failed attempt locally"
)
_EPILOG = """Exit status: 0 success; 1 job failed; 2 invalid arguments or job; 3 cluster unreachable or timed out;
4 job killed; 5 corrupt data; 6 a master's disk failed or is full; 7 data written by another release;
130 interrupted."""


class ErrorReportingGroup(TyperGroup):
    """A command group that reports errors on one line, showing the user's traceback but never jobrunner's."""

    def invoke(self, ctx: Any) -> Any:
        try:
            # An OSError without a file name is attributed to stdout.
            with name_in_errors("<stdout>"):
                result = super().invoke(ctx)
                sys.stdout.flush()
            return result
        except JobrunnerError as error:
            report(error)
            raise typer.Exit(error.exit_status) from None
        except BrokenPipeError:
            # For example, `| head`. Click exits silently.
            raise
        except OSError as error:
            # For example, stdout is a file on a full disk.
            redirect_to_devnull(sys.stdout)
            report(SpecError(str(error)))
            raise typer.Exit(SpecError.exit_status) from None
        except KeyboardInterrupt as interrupt:
            message = str(interrupt) or "interrupted"
            print(f"jobrunner: {message}", file=sys.stderr)
            _print_notes(interrupt)
            raise typer.Exit(INTERRUPTED) from None


class _MainGroup(ErrorReportingGroup):
    """The top-level command. Its help lists the subcommands in sections, followed by the options."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, _COMMANDS))
        for title, names in _SECTIONS.items():
            rows = [(name.ljust(width), self.commands[name].get_short_help_str(formatter.width)) for name in names]
            write_section(formatter, title, rows)
        options = (parameter.get_help_record(ctx) for parameter in self.get_params(ctx))
        write_section(formatter, "Options", [row for row in options if row])


class _ScriptCommand(JobCommand):
    """A command that passes the arguments after `--` on to the user's script."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except Exception as error:
            # Typer does not export the class of an unknown option's error.
            if not hasattr(error, "possibilities"):
                raise
            option = vars(error)["option_name"]
            raise SpecError(f"{option} is not an option of jobrunner; put the script's options after --") from None


def report(error: JobrunnerError) -> None:
    trace = error.fields.get("traceback")
    if trace:
        print(str(trace).rstrip("\n"), file=sys.stderr)
    message = " ".join(str(error).split()) or type(error).__name__
    print(f"jobrunner: {message}", file=sys.stderr)
    _print_notes(error)


def _print_notes(error: BaseException) -> None:
    for note in getattr(error, "__notes__", ()):
        print(f"jobrunner: {note}", file=sys.stderr)


def _print_version(requested: bool) -> None:
    if requested:
        print(f"jobrunner {jobrunner.__version__}")
        raise typer.Exit


def _print_failpoints(requested: bool) -> None:
    if requested:
        for name, description in NAMES.items():
            print(f"{name:<26} {description}")
        raise typer.Exit


def _global_options(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
    failpoints: Annotated[
        bool,
        typer.Option(
            "--failpoints",
            callback=_print_failpoints,
            is_eager=True,
            help="List the failpoints for JOBRUNNER_FAILPOINTS=NAME=kill|pause|error (for testing).",
        ),
    ] = False,
) -> None:
    # A docstring here would override the help text that `make_app` passes to Typer.
    pass


# Each command's module and function, in --help order.
_SECTIONS = {
    "Run jobs": {
        "run": "run.run",
        "submit": "run.submit",
        "wait": "run.wait",
        "streaming": "compat.streaming",
        "mrjob": "compat.mrjob",
    },
    "Follow and debug jobs": {
        "jobs": "jobs.jobs",
        "status": "jobs.status",
        "logs": "logs.logs",
        "ui": "web.ui",
        "kill": "jobs.kill",
        "priority": "jobs.priority",
        "history": "jobs.history",
        "replay": "replay.replay",
    },
    "Inspect and repair data": {
        "head": "head.head",
        "verify": "outputs.verify",
        "recover": "outputs.recover",
        "gc": "outputs.gc",
        "compact": "outputs.compact",
    },
    "Operate a cluster": {
        "cluster": "clusters.cluster",
        "workers": "workers.workers",
        "masters": "masters.masters",
        "token": "web.token",
        "master": "clusters.master",
        "worker": "clusters.worker",
    },
    "Locks and keys": {
        "lock": "locks.lock",
        "locks": "locks.locks",
        "kv": "kv.kv",
    },
}
_COMMANDS = {name: path for commands in _SECTIONS.values() for name, path in commands.items()}
# `streaming` parses Hadoop's options itself. If -h meant help, Click would find it inside an option such as -archives.
_HADOOP_CONTEXT = {"ignore_unknown_options": True, "help_option_names": ["--help", "-help", "-info"]}


def make_app(only: str = "") -> typer.Typer:
    """Build the app. If `only` is the name of a command, the other commands are left out and not imported."""
    app = typer.Typer(
        name="jobrunner",
        cls=_MainGroup,
        help=_HELP,
        epilog=_EPILOG,
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_global_options)

    for name, path in _COMMANDS.items():
        if only in _COMMANDS and name != only:
            continue
        module, _, attribute = path.partition(".")
        command = getattr(import_module(f"jobrunner.cli.commands.{module}"), attribute)

        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name)
        elif name == "streaming":
            app.command(name, cls=JobCommand, context_settings=_HADOOP_CONTEXT)(command)
        elif name == "mrjob":
            app.command(name, cls=_ScriptCommand)(command)
        elif name in ("run", "submit"):
            app.command(name, cls=JobCommand)(command)
        else:
            app.command(name)(command)

    return app


def run_app() -> None:
    """Run the command in sys.argv and exit."""
    requested = next(iter(sys.argv[1:]), "")
    try:
        with gc_paused():
            app = make_app(requested)
        app()
    finally:
        # Skip the garbage collection of all imported modules at exit.
        gc.freeze()
