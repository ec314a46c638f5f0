"""Questions about the bytecode of users' functions. No other module knows an opcode.

CPython changes its opcodes in most releases, and an outdated name silently matches nothing. Each function here
therefore has a quick test with real code, which fails on a Python where the function's answer is wrong.

Unless a function says otherwise, its answer includes nested code, such as lambdas and class bodies.
"""

import dis
from collections.abc import Iterator, Mapping, Set
from functools import lru_cache
from itertools import islice, pairwise
from types import CodeType
from typing import NamedTuple

_IMPORT = dis.opmap["IMPORT_NAME"]
_PADDING = frozenset({"EXTENDED_ARG", "PUSH_NULL"})

# Since Python 3.14, `dis.hasfree` lacks LOAD_DEREF.
_USES_NAME = frozenset({*dis.hasname, *dis.hasfree, dis.opmap["LOAD_DEREF"]})


class Import(NamedTuple):
    """An import statement. `from ..a import b` has the level 2, the module "a" and the members ("b",)."""

    level: int
    module: str
    members: tuple[str, ...]


def nested_code(code: CodeType) -> list[CodeType]:
    """Return a code object and all code objects nested in it."""
    codes = [code]
    for outer in codes:
        codes += [const for const in outer.co_consts if isinstance(const, CodeType)]
    return codes


def used_names(code: CodeType) -> list[str]:
    """Return the names of the globals, attributes, closure variables and imported modules that the code uses."""
    return [name for _, name in _operations(code)]


def global_names(code: CodeType) -> list[str]:
    """Return the globals and built-ins that the code reads, assigns or deletes."""
    return [name for operation, name in _operations(code) if "GLOBAL" in operation or operation == "LOAD_NAME"]


def assigned_globals(code: CodeType) -> set[str]:
    return _operands(code, "STORE_GLOBAL")


def assigned_variables(code: CodeType) -> set[str]:
    """Return the globals, and the variables of enclosing functions, that the code assigns."""
    cells = _operands(code, "STORE_DEREF").intersection(code.co_freevars)
    return cells | _operands(code, "STORE_GLOBAL")


def passed_globals(code: CodeType) -> Iterator[str]:
    """Yield the globals that the code uses directly, as in `f(module)`, and not just as in `module.name`."""
    for load, following in _neighbors(code):
        if load.opname == "LOAD_GLOBAL" and following.opname not in ("LOAD_ATTR", "LOAD_METHOD"):
            yield load.argval


def changes_outer_variables(code: CodeType) -> bool:
    """Return whether the code assigns or deletes a global, or a variable of an enclosing function."""
    changed_cells = _operands(code, "STORE_DEREF", "DELETE_DEREF")
    return bool(_operands(code, "STORE_GLOBAL", "DELETE_GLOBAL") or changed_cells.intersection(code.co_freevars))


def changes_attributes(code: CodeType, *, ignores_self: bool) -> bool:
    """Return whether the code assigns or deletes an attribute. `ignores_self` leaves out `self.name = value`."""
    if not _operands(code, "STORE_ATTR", "DELETE_ATTR"):
        return False
    if not ignores_self or _operands(code, "DELETE_ATTR"):
        return True

    targets = (target for target, step in _neighbors(code) if step.opname == "STORE_ATTR")
    return not all(target.opname.startswith("LOAD_FAST") and target.argrepr.split()[-1] == "self" for target in targets)


def imported_modules(code: CodeType) -> set[str]:
    """Return the modules that import statements name, without any leading dots."""
    return _operands(code, "IMPORT_NAME")


def has_imports(code: CodeType) -> bool:
    """Return whether `imports` would find a statement. This is much faster, because it disassembles nothing."""
    # Even bytes are opcodes.
    return _IMPORT in code.co_code[::2]


def imports(code: CodeType, functions: Set[str]) -> Iterator[Import]:
    """Yield the import statements, and the calls of these `functions` with a module's name. Ignore nested code."""
    instructions = _instructions(code)
    for number, instruction in enumerate(instructions):
        if instruction.opcode == _IMPORT:
            level, members = (operand.argval for operand in instructions[number - 2 : number])
            yield Import(level, instruction.argval, members or ())
        elif instruction.opname == "LOAD_CONST" and isinstance(name := instruction.argval, str):
            function = instructions[number - 1]
            is_name = function.opname.startswith("LOAD_") and function.opcode not in dis.hasconst
            if is_name and function.argval in functions and all(map(str.isidentifier, name.split("."))):
                yield Import(0, name, ())


def lookups(code: CodeType, names: Set[str], namespace: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    """Yield (name, key) for each use of one of the `names`, as in `name(key)`, `name[key]` or `name.get(key)`.

    The key is None unless it is a constant, or a global that `namespace` holds.
    """
    for nested in nested_code(code):
        if names.isdisjoint(nested.co_names):
            continue
        loads = [step for step in _instructions(nested) if step.opname.startswith("LOAD_") and step.argval != "get"]
        for load, argument in pairwise([*loads, None]):
            if load and load.opcode in dis.hasname and load.argval in names:
                yield load.argval, _loaded_value(argument, namespace) if argument else None


@lru_cache(maxsize=64)
def names_around(code: CodeType, offset: int) -> set[str]:
    """Return the globals and attributes on the lines of the expression whose instruction is at `offset`."""
    first, last, _, _ = next(islice(code.co_positions(), offset // 2, None))
    lines = range(first or 0, (last or 0) + 1)
    return {
        step.argval for step in dis.get_instructions(code) if step.opcode in dis.hasname and step.line_number in lines
    }


@lru_cache(maxsize=1024)
def passed_words(code: CodeType) -> frozenset[str]:
    """Return the constants that look like names, unless they are only keys or keywords. Ignore nested code."""
    steps = list(dis.get_instructions(code))
    loads = (number for number, step in enumerate(steps) if step.opname == "LOAD_CONST")
    constants = (steps[number].argval for number in loads if not _is_key(steps, number))
    items = (item for value in constants for item in (value if isinstance(value, tuple | frozenset) else [value]))
    return frozenset(item for item in items if isinstance(item, str) and item.isidentifier())


def _is_key(steps: list[dis.Instruction], load: int) -> bool:
    """Return whether a constant is used as in `row[KEY]`, `row.get(KEY)`, `KEY in row`, `{KEY: 1}` or `f(KEY=1)`."""
    # Find the instruction that takes it from the stack, and how many values lie above it then.
    above = 0
    for user in islice(steps, load + 1, None):
        effect = dis.stack_effect(user.opcode, user.arg)
        if above + effect <= 0 and user.opname != "EXTENDED_ARG":
            break
        above += effect

    if user.opname in ("BUILD_MAP", "MAP_ADD"):
        return above % 2 == 1
    is_topmost_key = user.argrepr == "[]" or user.opname in ("STORE_SUBSCR", "DELETE_SUBSCR", "CALL_KW")
    is_method_key = steps[load - 1].opname == "LOAD_ATTR" and steps[load - 1].argval in ("get", "pop", "setdefault")
    return is_method_key or (user.opname == "CONTAINS_OP" if above else is_topmost_key)


@lru_cache(maxsize=64)
def returns_only_none(code: CodeType) -> bool:
    """Return whether every return statement outside nested code returns the constant None."""
    for before, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname.startswith("RETURN_") and instruction.opname != "RETURN_GENERATOR":
            if instruction.opname == "RETURN_VALUE" and not instruction.is_jump_target:
                source = before
            else:
                source = instruction
            if source.opname not in ("LOAD_CONST", "RETURN_CONST", "LOAD_COMMON_CONSTANT") or source.argrepr != "None":
                return False
    return True


def _loaded_value(load: dis.Instruction, namespace: Mapping[str, object]) -> object:
    if load.opname == "LOAD_GLOBAL":
        return namespace.get(load.argval)
    return load.argval if load.opname == "LOAD_CONST" else None


def _instructions(code: CodeType) -> list[dis.Instruction]:
    return [step for step in dis.get_instructions(code) if step.opname not in _PADDING]


def _neighbors(code: CodeType) -> Iterator[tuple[dis.Instruction, dis.Instruction]]:
    return (pair for nested in nested_code(code) for pair in pairwise(_instructions(nested)))


@lru_cache(maxsize=1024)
def _operations(code: CodeType) -> tuple[tuple[str, str], ...]:
    """Return the distinct instructions that use a name, such as ("STORE_GLOBAL", "total")."""
    instructions = (step for nested in nested_code(code) for step in _instructions(nested))
    return tuple(dict.fromkeys((step.opname, step.argval) for step in instructions if step.opcode in _USES_NAME))


def _operands(code: CodeType, *operations: str) -> set[str]:
    return {name for operation, name in _operations(code) if operation in operations}
