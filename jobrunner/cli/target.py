"""Loading of the Job from the file or module named by TARGET, the first argument of `run` and `submit`."""

import importlib
import importlib.util
import logging
import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import redirect_stdout
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

import msgspec

from jobrunner.cli.output.stdio import unescaped_output
from jobrunner.client.job import Job
from jobrunner.engine.shipping.packing.local_modules import add_job_file
from jobrunner.protocol.default_options import configured_options
from jobrunner.protocol.run_options import TaskOptions, declared
from jobrunner.support.errors import SpecError

DEFAULT_NAME = "job"
_INVALID_TARGET = "TARGET must be path/to/file.py, path/to/file.py:name or package.module:name, not {!r}"


class JobTarget(msgspec.Struct, frozen=True):
    job: Job
    name: str


def load_target(text: str) -> JobTarget:
    """Return the Job named by `text`. This imports the user's code, with stdout redirected to stderr.

    Raises SpecError. If the user's code raised, the traceback is in the error's `traceback` field.
    """
    source, name = _split_target(text)
    # This process does no linear algebra, so keep OpenBLAS from starting idle threads when the job imports NumPy.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    if source.endswith(".py") or os.sep in source or Path(source).is_file():
        module = _from_file(Path(source))
        label = Path(source).stem
    else:
        module = _from_module(source)
        label = source.rpartition(".")[2]

    # Of the options that the user's code has passed to `configure`, only what its tasks need belongs to the job.
    if ignored := ", ".join(option for option in configured_options() if option not in declared(TaskOptions)):
        logging.getLogger(__name__).warning("%s configures %s, but commands take only their flags", source, ignored)
    if name != DEFAULT_NAME:
        label = name
    return JobTarget(_find_job(module, name, source)._with_defaults(), label)


def _split_target(text: str) -> tuple[str, str]:
    source, colon, name = text.rpartition(":")
    if not colon:
        return text, DEFAULT_NAME
    if not source or not name.isidentifier():
        raise SpecError(_INVALID_TARGET.format(text))
    return source, name


class _ScriptLoader(SourceFileLoader):
    """Compiles the source each time, like `python file.py`.

    Python would use stale cached bytecode after an edit that keeps the file's size and falls within the same second.
    """

    def get_code(self, fullname: str) -> CodeType:
        return compile(self.get_data(self.path), self.path, "exec", dont_inherit=True)


def _from_file(path: Path) -> ModuleType:
    if not path.exists():
        raise SpecError(f"TARGET: no file {str(path)!r}")
    if path.suffix != ".py" or not path.is_file():
        raise SpecError(_INVALID_TARGET.format(str(path)))

    path = path.absolute()
    directory = str(path.parent)
    if directory not in sys.path:
        # Like `python file.py`. Workers also get this directory.
        sys.path.insert(0, directory)

    name = path.stem
    is_taken = name in sys.modules or name in sys.stdlib_module_names
    if is_taken or not name.isidentifier():
        name = f"jobrunner_target_{name}"

    loader = _ScriptLoader(name, str(path))
    spec = importlib.util.spec_from_file_location(name, path, loader=loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    # Dataclasses and pickle look the module up by name.
    sys.modules[name] = module

    try:
        # The user's code may print terminal escape codes.
        with redirect_stdout(sys.stderr), unescaped_output():
            loader.exec_module(module)
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        raise _user_error(str(path), error) from error

    # Ship the file with the job, even if it is among installed packages.
    add_job_file(str(path))
    return module


def _from_module(name: str) -> ModuleType:
    if not all(part.isidentifier() for part in name.split(".")):
        raise SpecError(_INVALID_TARGET.format(name))
    here = str(Path.cwd())
    if here not in sys.path and not sys.flags.safe_path:  # Like `python -m`.
        sys.path.insert(0, here)
    try:
        with redirect_stdout(sys.stderr), unescaped_output():
            return importlib.import_module(name)
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            hint = ""
            if Path(name + ".py").is_file():
                hint = f"; did you mean {name}.py?"
            raise SpecError(f"TARGET: no module {name!r}{hint}") from error
        raise _user_error(name, error) from error


def _find_job(module: ModuleType, name: str, source: str) -> Job:
    value = getattr(module, name, None)
    if isinstance(value, Job):
        return value

    # If the module was never imported, there is no Dataset.
    datasets = sys.modules.get("jobrunner.dataset.api.dataset")
    if datasets is not None and isinstance(value, datasets.Dataset):
        raise SpecError(
            f'TARGET: {name!r} in {source} is a Dataset, not a Job: write `job = dataset.to_job("parquet")`'
        )
    jobs = [key for key, value in vars(module).items() if isinstance(value, Job)]
    if jobs:
        hint = "it has " + ", ".join(f"{source}:{key}" for key in jobs)
    else:
        hint = "there is no Job in it: write `job = Job(map=...)`"
    if value is not None:
        raise SpecError(f"TARGET: {name!r} in {source} is of type {type(value).__name__}, not a Job; {hint}")
    raise SpecError(f"TARGET: no {name!r} in {source}; {hint}")


def _user_error(source: str, error: BaseException) -> SpecError:
    """Wrap an error from the user's code in a SpecError whose traceback omits jobrunner's frames.

    If jobrunner itself rejected a value, as in `Job(map=3)`, report the user's line instead of a traceback.
    """
    if isinstance(error, SyntaxError):
        where = error.filename or source
        if error.lineno:
            where += f", line {error.lineno}"
        return SpecError(f"TARGET: {where} is not valid Python: {error.msg}")
    if isinstance(error, SpecError):
        where = [source, *_user_lines(error)][-1]  # The innermost line.
        return SpecError(f"TARGET: {where}: {error}")
    frames = error.__traceback__
    while frames is not None and _is_internal(frames.tb_frame.f_code.co_filename):
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    line = traceback.format_exception_only(error)[0].strip()
    return SpecError(f"TARGET: {source} raised an exception on import: {line}", traceback=text)


def _user_lines(error: BaseException) -> Iterator[str]:
    for frame, line in traceback.walk_tb(error.__traceback__):
        file = frame.f_code.co_filename
        # <string> is code generated by `dataclass`.
        if not _is_internal(file) and not file.startswith("<"):
            yield f"{file}, line {line}"


_PACKAGE = str(Path(__file__).parents[1]) + os.sep


def _is_internal(filename: str) -> bool:
    return filename.startswith((_PACKAGE, "<frozen importlib")) or os.sep + "importlib" + os.sep in filename
