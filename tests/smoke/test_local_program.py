"""A local run leaves a program's files, classes and memory as they are, with the syntax of each version of Python."""

import subprocess
import sys
from pathlib import Path

import pytest

ALIASES = "type Cents = int | list[Cents] | Sale\ntype Pair[T] = tuple[T, T]"
IMPORTS = "{lazy}import xml.dom.minidom\n{lazy}from shop.rates import VAT\nNOTHING = {sentinel}"
PROGRAM = """
import gc
from dataclasses import dataclass
from pathlib import Path
import jobrunner as jr

@dataclass(slots=True)
class Sale:
    cents: Cents

def sell(cents: Cents, extra: Pair = NOTHING):
    assert extra is NOTHING and xml.dom.minidom.Node and Cents.__value__
    (Path(__file__).parent.parent / "receipt").touch()
    return Sale(cents + VAT)

if {condition}:
    frozen = gc.get_freeze_count()
    assert jr.from_items([5]).map(sell).collect(masters=1) == [Sale(7)]
    assert gc.get_freeze_count() <= frozen
    unclosed = open("unclosed", "w")
    unclosed.write("flushed")
"""


@pytest.mark.parametrize("condition", ["True", "__name__ == '__main__'"], ids=["notebook", "guard"])
def test_program_in_a_package(tmp_path: Path, condition: str) -> None:
    imports = IMPORTS.format(lazy="", sentinel="object()")
    if sys.version_info >= (3, 15):
        imports = IMPORTS.format(lazy="lazy ", sentinel="sentinel('NOTHING')")
    program = "\n".join([imports, ALIASES, PROGRAM.format(condition=condition)])
    (tmp_path / "shop").mkdir()
    for name, text in {"__init__": "", "rates": "VAT = 2", "daily": program}.items():
        (tmp_path / "shop" / f"{name}.py").write_text(text)
    subprocess.run([sys.executable, "-m", "shop.daily"], cwd=tmp_path, check=True, timeout=120)
    assert (tmp_path / "receipt").exists()
    assert (tmp_path / "unclosed").read_text() == "flushed"


ANNOTATED = """
import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypedDict
import msgspec
import jobrunner as jr

if TYPE_CHECKING:
    from collections.abc import Sequence

class Tax(TypedDict):
    percent: int

@dataclass
class Price:
    cents: int
    tax: Tax

class Pair(NamedTuple):
    both: Sequence[int]

@dataclass
class Row[T: Sequence]:
    values: Sequence[int]

@contextlib.contextmanager
def paired(values: Sequence[int]):
    yield Pair(values)

class Parse:
    def __init__(self, extra: Sequence[int] = ()):
        self.extra = extra

    def __call__(self, text: str, unused: Sequence[int] = ()) -> Row:
        # The annotations decide that the texts become numbers.
        price = msgspec.convert(dict(cents=text, tax=dict(percent="7")), Price, strict=False)
        with paired([price.cents, price.tax["percent"]]) as pair:
            return Row(pair.both)

if {condition}:
    rows = jr.from_items(["5"]).map(Parse).to_arrow(masters=1).to_pylist()
    assert rows == [dict(values=[5, 7])], rows
"""


@pytest.mark.parametrize("condition", ["True", "__name__ == '__main__'"], ids=["notebook", "guard"])
def test_annotations_reach_workers_even_with_undefined_names(tmp_path: Path, condition: str) -> None:
    program = tmp_path / "program.py"
    program.write_text(ANNOTATED.format(condition=condition))
    subprocess.run([sys.executable, program], cwd=tmp_path, check=True, timeout=120)


MODELS = """
import msgspec, pydantic
import jobrunner as jr

class Order(pydantic.BaseModel):
    item: "Item"

class Item(pydantic.BaseModel):
    cents: int

class Tip(msgspec.Struct):
    cents: int = 0

if {condition}:
    items = jr.from_items([dict(cents=5)])
    print(items.map(lambda item: Order(item=item).item.cents, timeout=60).collect(masters=1))
    print(items.map(lambda item: msgspec.to_builtins(msgspec.convert(item, Tip))).collect(masters=1))
"""


@pytest.mark.long
@pytest.mark.parametrize("condition", ["True", "__name__ == '__main__'"], ids=["notebook", "guard"])
def test_models_keep_their_fields_or_are_refused(tmp_path: Path, condition: str) -> None:
    program = tmp_path / "program.py"
    program.write_text(MODELS.format(condition=condition))
    done = subprocess.run([sys.executable, program], cwd=tmp_path, capture_output=True, text=True, check=False)
    if condition == "True":
        assert done.stdout == "[5]\n" and "__main__.Tip cannot be pickled" in done.stderr, done.stderr
    else:
        assert done.stdout == "[5]\n[{'cents': 5}]\n", done.stderr


COUNTERS = """
import itertools
import jobrunner as jr

def numbering():
    whole = itertools.count(1)
    halves = itertools.count(0.5, -1)
    next(whole)
    return lambda item: (next(whole), next(halves))

if __name__ == "__main__":
    print(jr.from_items([0]).map(numbering()).collect(masters=1))
"""


@pytest.mark.long
def test_counters_in_a_closure_reach_workers(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(COUNTERS)
    done = subprocess.run([sys.executable, program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout == "[(2, 0.5)]\n", done.stderr
