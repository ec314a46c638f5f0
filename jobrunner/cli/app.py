"""All commands, and the place where errors become messages on stderr and exit statuses."""

import gc
import sys
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from jobrunner.cli.stdio import to_nowhere
from jobrunner.errors import INTERRUPTED, JobrunnerError, SpecError
from jobrunner.files import name_in_errors

_HELP = (
    "Run map/reduce jobs in Python. The output is complete and written once, even if machines die.\n\n"
    "\b\n"
    "Examples:\n"
    "  jobrunner run wordcount.py books/ --output counts      on this machine, with nothing to set up\n"
    "  jobrunner cluster up --workers 4                       start a cluster on this machine\n"
    "  jobrunner submit wordcount.py books/ --output counts   use the cluster; this prints the job's id\n"
    "  jobrunner wait JOB                                     wait for the end of this job\n"
    "  jobrunner logs JOB --failed                            why did it fail?\n"
    "  jobrunner replay ATTEMPT --pdb                         debug the failed attempt here"
)
_EPILOG = """Exit status: 0 done; 1 the job failed; 2 wrong arguments or job; 3 no answer from the cluster;
4 the job was killed; 5 damaged data; 6 a master's disk failed or is full; 7 a newer version wrote the log;
130 interrupted."""


class ErrorReportingGroup(TyperGroup):
    """Prints an error as one line, after the user's traceback if there is one, and never with our own traceback."""

    def invoke(self, ctx: Any) -> Any:
        try:
            with name_in_errors("<stdout>"):
                result = super().invoke(ctx)
                sys.stdout.flush()
            return result
        except JobrunnerError as error:
            report(error)
            raise typer.Exit(error.exit_status) from None
        except BrokenPipeError:  # As with `| head`. Click ends the command without a message.
            raise
        except OSError as error:  # For example, stdout is a file on a full disk.
            to_nowhere(sys.stdout)
            report(SpecError(str(error)))
            raise typer.Exit(SpecError.exit_status) from None
        except KeyboardInterrupt as interrupt:
            print(f"jobrunner: {interrupt.args[0] if interrupt.args else 'interrupted'}", file=sys.stderr)
            raise typer.Exit(INTERRUPTED) from None


def report(error: JobrunnerError) -> None:
    """Print the user's traceback, then the error as one line, then its notes."""
    trace = error.fields.get("traceback")
    if trace:
        print(str(trace).rstrip("\n"), file=sys.stderr)
    message = " ".join(str(error).split()) or type(error).__name__
    print(f"jobrunner: {message}", file=sys.stderr)
    for note in getattr(error, "__notes__", ()):
        print(f"jobrunner: {note}", file=sys.stderr)


def _version(asked: bool) -> None:
    if asked:
        import jobrunner

        print(f"jobrunner {jobrunner.__version__}")
        raise typer.Exit


def _failpoints(asked: bool) -> None:
    if asked:
        from jobrunner.failpoints import NAMES

        for name, description in NAMES.items():
            print(f"{name:<26} {description}")
        raise typer.Exit


def _options(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version.")
    ] = False,
    failpoints: Annotated[
        bool,
        typer.Option(
            "--failpoints",
            callback=_failpoints,
            is_eager=True,
            help="List places where JOBRUNNER_FAILPOINTS=NAME=kill|pause|error stops a process, for tests.",
        ),
    ] = False,
) -> None:
    # No docstring: it would replace the help text that `make_app` gives to Typer.
    pass


# Module and function of each command, in the order of --help.
_COMMANDS = {
    "run": "run.run",
    "submit": "run.submit",
    "wait": "run.wait",
    "jobs": "jobs.jobs",
    "status": "jobs.status",
    "kill": "jobs.kill",
    "priority": "jobs.priority",
    "logs": "logs.logs",
    "ui": "web.ui",
    "story": "jobs.story",
    "report": "report.report",
    "replay": "replay.replay",
    "verify": "outputs.verify",
    "recover": "outputs.recover",
    "gc": "outputs.gc",
    "doctor": "doctor.doctor",
    "lock": "locks.lock",
    "master": "clusters.master",
    "worker": "clusters.worker",
    "locks": "locks.locks",
    "kv": "kv.kv",
    "cluster": "clusters.cluster",
    "masters": "masters.masters",
    "workers": "workers.workers",
    "token": "web.token",
}


def make_app(only: str = "") -> typer.Typer:
    """Make the app with all commands, or with only one, so that its start need not import the others."""
    app = typer.Typer(
        name="jobrunner",
        cls=ErrorReportingGroup,
        help=_HELP,
        epilog=_EPILOG,
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_options)
    for name in (only,) if only else _COMMANDS:
        module, _, attribute = _COMMANDS[name].partition(".")
        command = getattr(import_module(f"jobrunner.cli.{module}"), attribute)
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name)
        else:
            app.command(name)(command)
    return app


def run_app() -> None:
    """Run the command in sys.argv, and end the process."""
    asked = sys.argv[1] if len(sys.argv) > 1 else ""
    try:
        make_app(asked if asked in _COMMANDS else "")()
    finally:
        gc.freeze()  # Without this, Python would search all imported modules for garbage before the process ends.
