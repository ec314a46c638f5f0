"""The sections of `--help` for the commands that run a job. The everyday options come first."""

from typing import Any

from typer.core import TyperCommand

from jobrunner.support.spelling import spelled_as_flags

_OPTION_SECTIONS = {
    "Everyday options": "--output --input --param --mode --input-format --output-format --resume --json",
    "Trying a job out": "--limit --inline",
    "Scheduled runs": "--job-id --incremental --on-changed --per-run --max-error-rate",
    "Parallelism and resources": "--mappers --reducers --cpus --memory --gpus --expensive --concurrency --rate-limit",
    "Files and packages": "--file --archive --requirements --check-versions --env",
    "Resuming": "--checkpoint --depends-on --ignore-code-changes",
    "A cluster for this job": "--workers --slots --masters --ray --ray-address",
    "An existing cluster": "--dir --cluster --token-file --connect-timeout --queue --priority --slots-max --user",
}

HelpRow = tuple[str, str]  # A term and its description.


class JobCommand(TyperCommand):
    """A command that runs a job. Its help lists the options in sections, and its errors name them as flags."""

    def invoke(self, ctx: Any) -> Any:
        options = [parameter for parameter in self.params if parameter.param_type_name == "option"]
        with spelled_as_flags({str(option.name): max(option.opts, key=len) for option in options}):
            return super().invoke(ctx)

    # Typer does not export the classes of the context and the formatter.
    def format_options(self, ctx: Any, formatter: Any) -> None:
        arguments = list[HelpRow]()
        options = dict[str, HelpRow]()
        for parameter in self.get_params(ctx):
            row = parameter.get_help_record(ctx)
            if row is None:
                continue
            if parameter.param_type_name == "argument":
                arguments.append(row)
            else:
                options[max(parameter.opts, key=len)] = row
        write_section(formatter, "Arguments", arguments)
        for title, flags in _OPTION_SECTIONS.items():
            write_section(formatter, title, [options.pop(flag) for flag in flags.split() if flag in options])
        write_section(formatter, "Other options", list(options.values()))


def write_section(formatter: Any, title: str, rows: list[HelpRow]) -> None:
    if rows:
        with formatter.section(title):
            formatter.write_dl(rows)
