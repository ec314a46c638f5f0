"""Random expressions of the right types, as Python code and as SQL that follows our rules.

In SQL, each node is a column of a subquery, and is NULL where the node fails.
"""

import random
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any

import pyarrow as pa

from tests.support.pipelines.tables import (
    BOOL,
    DATE,
    DATES,
    DAY,
    DURATION,
    DURATIONS,
    FLOAT,
    INT,
    ROUNDED,
    TEXT,
    TEXTS,
    TIMES,
    UINT64,
    WORDS,
    Column,
    Kind,
    decimal_kind,
    timestamp_kind,
)

NUMBERS = ("int", "decimal", "float")
_COMPARABLE = (*NUMBERS, "text", "bool", "date", "timestamp", "duration")

# More might not fit a type that counts nanoseconds.
_MICROSECONDS_MAX = 9 * 10**15

_DIGITS_MAX = 38


class Unsuitable(Exception):
    """The random choice does not fit the columns, or its result is not specified for these rows."""


@dataclass(frozen=True)
class Term:
    """An expression. `may_fail` and `must_fail` are conditions in SQL on the rows that reach it."""

    code: str
    sql: str
    kind: Kind
    type: pa.DataType | None = None
    may_fail: str = "false"
    must_fail: str = "false"


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def type_code(type: pa.DataType) -> str:
    """Return the code for a type. The script's namespace resolves it."""
    TYPES[str(type)] = type
    return f"types[{str(type)!r}]"


TYPES: dict[str, pa.DataType] = {}


def in_range(sql: str, kind: Kind) -> str:
    """Return the condition that an exact number fits the type of a computed value."""
    if kind.family == "int":
        return f"{sql} BETWEEN {_huge(-(2**63))} AND {_huge(2**63 - 1)}"
    return f"abs({sql}) < {_huge(10**_DIGITS_MAX)}"


def as_float(term: Term) -> str:
    if term.kind.family == "float":
        return term.sql
    return f"({term.sql}::VARCHAR || 'e-{term.kind.scale}')::DOUBLE"  # Parsing rounds correctly.


def compared(left: Term, symbol: str, right: Term) -> str:
    """Return SQL that compares as Python does: exactly, and with a NaN unequal to everything."""
    symbol = symbol.replace("==", "=")
    families = {left.kind.family, right.kind.family}
    if "float" in families:
        first = as_float(left)
        second = as_float(right)
        cases = f"WHEN isnan({first}) OR isnan({second}) THEN {symbol == '!='}"
        # The conversion may have rounded the integer.
        if "int" in families:
            cases += f" WHEN {first} = {second} THEN {left.sql}::HUGEINT {symbol} {right.sql}::HUGEINT"
        result = f"CASE {cases} ELSE {first} {symbol} {second} END"
    elif left.kind.scale != right.kind.scale:
        scale = max(left.kind.scale, right.kind.scale)
        result = f"{_whole_and_fraction(left, scale)} {symbol} {_whole_and_fraction(right, scale)}"
    else:
        return f"({left.sql} {symbol} {right.sql})"
    return f"CASE WHEN {left.sql} IS NOT NULL AND {right.sql} IS NOT NULL THEN {result} END"


def _huge(number: int) -> str:
    return f"'{number}'::HUGEINT"


def _whole_and_fraction(term: Term, scale: int) -> str:
    unit = _huge(10**term.kind.scale)
    return f"[{term.sql} // {unit}, {term.sql} % {unit} * {_huge(10 ** (scale - term.kind.scale))}]"


def _any(*conditions: str) -> str:
    possible = [f"({condition})" for condition in conditions if condition != "false"]
    return " OR ".join(possible) or "false"


def _both(guard: str, condition: str) -> str:
    if condition == "false":
        return condition
    return f"({guard}) AND ({condition})"


class Expressions:
    """The expressions of one step. `rows` is a subquery with the columns that their SQL refers to."""

    def __init__(self, chance: random.Random, table: str, columns: dict[str, Column], numbers: Iterator[int]) -> None:
        self.rows = table
        self.unspecified = "false"  # Holds for rows for which our rules allow several results.
        self._chance = chance
        self._columns = columns
        self._numbers = numbers

    def column(self, name: str) -> Term:
        return Term(f"col({name!r})", name, self._columns[name].kind, self._columns[name].type)

    def term(self, depth: int, *families: str) -> Term:
        """Return an expression of one of these families, or of any. Only the latter may be inexact."""
        if not families and depth:
            return self._operation(depth, ())
        if depth and self._chance.random() < 0.75:
            return self._operation(depth, families)
        names = [name for name, column in self._columns.items() if self._is_wanted(column.kind, families)]
        if names:
            return self.column(self._chance.choice(names))
        return self._operation(depth, families)

    def alternatives(self) -> Term:
        """Return a condition such as `(a & b) | c` whose parts cannot fail, so that the planner may move them."""
        either = []
        for _ in range(self._chance.choice([1, 1, 2, 2, 3])):
            tests = self._chance.choices([self._comparison] * 3 + [self._null_test], k=self._chance.randint(1, 2))
            either.append(self._connected([test(-1) for test in tests], "&", "AND"))
        return self._connected(either, "|", "OR")

    def _connected(self, terms: list[Term], symbol: str, word: str) -> Term:
        code = f" {symbol} ".join(term.code for term in terms)
        return self._node(f"({code})", f" {word} ".join(term.sql for term in terms), BOOL, *terms)

    def _is_wanted(self, kind: Kind, families: tuple[str, ...]) -> bool:
        return not families or (kind.family in families and kind.is_exact)

    def _operation(self, depth: int, families: tuple[str, ...]) -> Term:
        if depth < 0:
            raise Unsuitable
        candidates = [method for method, results in _OPERATIONS if not families or set(results) & set(families)]
        for _ in range(6 * bool(candidates)):
            before = (self.rows, self.unspecified)
            try:
                term = self._chance.choice(candidates)(self, depth - 1)
                if self._is_wanted(term.kind, families):
                    return term
            except Unsuitable:
                pass
            self.rows, self.unspecified = before
        raise Unsuitable

    def _operand(self, depth: int, *families: str) -> Term:
        if depth < 0:
            # Only columns are left.
            names = [name for name, column in self._columns.items() if self._is_wanted(column.kind, families)]
            if not names:
                raise Unsuitable
            return self.column(self._chance.choice(names))
        return self.term(depth, *families)

    def _define(self, sql: str) -> str:
        name = f"e{next(self._numbers)}"
        self.rows = f"(SELECT *, {sql} AS {name} FROM {self.rows})"
        return name

    def _node(self, code: str, sql: str, kind: Kind, *operands: Term, can_fail: bool = False) -> Term:
        """Return a node that evaluates all its operands. If it can fail, a NULL from other values is a failure."""
        name = self._define(sql)
        failed = "false"
        if can_fail:
            failed = " AND ".join([f"{name} IS NULL", *(f"{operand.sql} IS NOT NULL" for operand in operands)])
        may_fail = _any(failed, *(operand.may_fail for operand in operands))
        must_fail = _any(failed, *(operand.must_fail for operand in operands))
        return Term(code, name, kind, None, may_fail, must_fail)

    def _checked(self, code: str, sql: str, kind: Kind, *operands: Term) -> Term:
        """Return a node whose result is an exact number, which fails if it does not fit."""
        name = self._define(f"TRY({sql})")
        term = self._node(code, f"CASE WHEN {in_range(name, kind)} THEN {name} END", kind, *operands, can_fail=True)
        for operand in operands:
            if operand.kind == UINT64 and kind == INT:
                term = replace(term, may_fail=_any(term.may_fail, f"NOT {in_range(operand.sql, INT)}"))
        return term

    def _scaled(self, term: Term, scale: int) -> str:
        if term.kind.scale == scale:
            return term.sql
        factor = scale - term.kind.scale
        self.unspecified = _any(self.unspecified, f"abs({term.sql}) >= {_huge(10 ** (_DIGITS_MAX - factor))}")
        return self._define(f"TRY({term.sql} * {_huge(10**factor)})")

    # --- operands ---

    def _literal(self, beside: Kind) -> Term:
        """Return a constant that can be combined with `beside`. Its code is that of the plain value."""
        chance = self._chance
        family = beside.family

        if family == "decimal" and chance.random() < 0.7:
            digits = chance.choice(["0.05", "1.05", "2.5", "-0.25", "0.1", "0.001"])
            code = chance.choice([digits, f"Decimal('{digits}')"])
            return Term(code, _huge(int(digits.replace(".", ""))), decimal_kind(-Decimal(digits).as_tuple().exponent))
        if family == "float" or (family == "int" and chance.random() < 0.15):
            digits = chance.choice(["0.0", "-0.0", "1.0", "2.5", "-1.5", "0.1", "100.0", "nan", "inf"])
            return Term(digits, f"'{digits}'::DOUBLE", FLOAT)
        if family in NUMBERS:
            number = chance.choice([0, 1, 1, 2, 2, 3, 5, -1, -2, 7, 100, 300, 2**31, 2**63 - 1])
            return Term(str(number), _huge(number), INT)

        if family == "text":
            word = chance.choice(WORDS)
            return Term(repr(word), quoted(word), TEXT)
        if family == "bool":
            truth = chance.choice(["True", "False"])
            return Term(truth, truth, BOOL)

        if family == "date":
            day = chance.choice(DATES)
            return Term(f"date.fromisoformat('{day}')", f"DATE '{day}'", DATE)
        if family == "duration":
            length = chance.choice(DURATIONS)
            return Term(f"timedelta(microseconds={length})", _huge(length), DURATION)
        moment = chance.choice(TIMES)
        offset = "Z" if beside.zone else ""
        return Term(f"datetime.fromisoformat('{moment}{offset}')", f"TIMESTAMP '{moment}'", beside)

    def _partner(self, depth: int, left: Term) -> Term:
        """Return a constant or an expression that can be compared with `left`."""
        if self._chance.random() < 0.55:
            return self._literal(left.kind)
        families = NUMBERS if left.kind.family in NUMBERS else (left.kind.family,)
        right = self._operand(depth, *families)
        if bool(left.kind.zone) != bool(right.kind.zone):
            raise Unsuitable
        return right

    def _alternatives(self, depth: int) -> tuple[Term, Term, Kind, str, str]:
        """Return two expressions, the kind of a choice between them, and their SQL as that kind."""
        first = self._operand(depth, *_COMPARABLE)
        second = self._partner(depth, first)
        if second.kind.family == "decimal" and re.fullmatch(r"[-.0-9]+", second.code):
            # Beside a field of None, it would stay a float.
            second = replace(second, code=f"Decimal('{second.code}')")
        if first.kind == second.kind:
            return first, second, first.kind, first.sql, second.sql
        families = {first.kind.family, second.kind.family}
        # Python values would not show the type of a None.
        if "decimal" not in families or "float" in families:
            raise Unsuitable
        kind = decimal_kind(max(first.kind.scale, second.kind.scale))
        if "int" in families and first.kind.family == "int":
            raise Unsuitable
        return first, second, kind, self._scaled(first, kind.scale), self._scaled(second, kind.scale)

    # --- conditions ---

    def _comparison(self, depth: int) -> Term:
        left = self._operand(depth, *_COMPARABLE)
        right = self._partner(depth, left)
        if self._chance.random() < 0.2:
            left, right = right, left

        # Our rule is exact, but the SQL rounds.
        if {left.kind.family, right.kind.family} == {"decimal", "float"}:
            decimal = left if left.kind.family == "decimal" else right
            is_rounded = f"abs({as_float(decimal)}) > 1e15 OR {as_float(decimal)} % 0.5 != 0"
            self.unspecified = _any(self.unspecified, _both(f"{as_float(left)} = {as_float(right)}", is_rounded))
        symbol = self._chance.choice(["==", "!=", "!=", "<", "<=", ">", ">="])
        return self._node(f"({left.code} {symbol} {right.code})", compared(left, symbol, right), BOOL, left, right)

    def _logic(self, depth: int) -> Term:
        left = self._operand(depth, "bool")
        if self._chance.random() < 0.25:
            return self._node(f"(~{left.code})", f"NOT {left.sql}", BOOL, left)
        right = self._operand(depth, "bool")
        symbol, word = self._chance.choice([("&", "AND"), ("|", "OR")])
        term = self._node(f"({left.code} {symbol} {right.code})", f"{left.sql} {word} {right.sql}", BOOL, left, right)
        # One side may decide alone.
        return replace(term, must_fail="false")

    def _null_test(self, depth: int) -> Term:
        operand = self._operand(depth - 1)
        method, test = self._chance.choice([("is_null", "IS NULL"), ("is_not_null", "IS NOT NULL")])
        return self._node(f"{operand.code}.{method}()", f"{operand.sql} {test}", BOOL, operand)

    def _membership(self, depth: int) -> Term:
        operand = self._operand(depth, *_COMPARABLE)
        values = [self._literal(operand.kind) for _ in range(self._chance.randint(2, 4))]
        if self._chance.random() < 0.5:
            low, high = values[:2]
            code = f"{operand.code}.is_between(jr.lit({low.code}), jr.lit({high.code}))"
            return self._node(
                code, f"{compared(operand, '>=', low)} AND {compared(operand, '<=', high)}", BOOL, operand
            )
        values = [value for value in values if value.kind.family == values[0].kind.family and value.code != "nan"]
        if not values:
            raise Unsuitable
        code = f"{operand.code}.is_in([{', '.join(value.code for value in values)}])"
        return self._node(code, " OR ".join(compared(operand, "==", value) for value in values), BOOL, operand)

    def _when(self, depth: int) -> Term:
        condition = self._operand(depth, "bool")
        first, second, kind, first_sql, second_sql = self._alternatives(depth)
        code = f"jr.when({condition.code}).then({first.code})"
        if second.kind == first.kind and self._chance.random() < 0.2:
            second = Term("None", "NULL", kind)
            second_sql = "NULL"
        else:
            code += f".otherwise({_as_expression(second)})"
        name = self._define(f"CASE WHEN {condition.sql} THEN {first_sql} ELSE {second_sql} END")
        taken = f"{condition.sql} IS TRUE"
        may_fail = _any(condition.may_fail, _both(taken, first.may_fail), _both(f"NOT {taken}", second.may_fail))
        must_fail = _any(condition.must_fail, _both(taken, first.must_fail), _both(f"NOT {taken}", second.must_fail))
        return Term(code, name, kind, None, may_fail, _both(f"({condition.may_fail}) IS NOT TRUE", must_fail))

    def _coalesce(self, depth: int) -> Term:
        first, second, kind, first_sql, second_sql = self._alternatives(depth)
        code = self._chance.choice(
            [f"{first.code}.fill_null({second.code})", f"jr.coalesce({first.code}, {_as_expression(second)})"]
        )
        term = self._node(code, f"coalesce({first_sql}, {second_sql})", kind, first, second)
        return replace(term, must_fail=first.must_fail)

    # --- numbers ---

    def _arithmetic(self, depth: int) -> Term:
        left = self._operand(depth, *NUMBERS)
        right = self._partner(depth, left)
        if self._chance.random() < 0.2:
            left, right = right, left
        symbol = self._chance.choice(["+", "-", "*", "/", "//", "%"])
        code = f"({left.code} {symbol} {right.code})"
        families = {left.kind.family, right.kind.family}

        if "float" in families or symbol == "/":
            sql = self._float_arithmetic(self._define(as_float(left)), symbol, self._define(as_float(right)))
            kind = FLOAT if "float" in families else ROUNDED
            return replace(self._node(code, sql, kind, left, right, can_fail=True), type=pa.float64())

        if symbol == "*":
            scale = left.kind.scale + right.kind.scale
            sql = f"{left.sql} * {right.sql}"
        else:
            scale = max(left.kind.scale, right.kind.scale)
            sql = _exact_arithmetic(self._scaled(left, scale), symbol, self._scaled(right, scale))

        if scale > 30:
            raise Unsuitable
        if families == {"int"}:
            return replace(self._checked(code, sql, INT, left, right), type=pa.int64())
        return self._checked(code, sql, decimal_kind(0 if symbol == "//" else scale), left, right)

    def _float_arithmetic(self, left: str, symbol: str, right: str) -> str:
        if symbol in ("+", "-", "*"):
            return f"{left} {symbol} {right}"
        result = f"{left} / {right}"
        if symbol != "/":  # As float_divmod in CPython's floatobject.c.
            rest = self._define(f"{left} % {right}")
            is_off = f"{rest} != 0 AND ({rest} < 0) != ({right} < 0)"
            result = f"CASE WHEN {is_off} THEN {rest} + {right} ELSE {rest} END"
            if symbol == "//":
                ratio = self._define(f"({left} - {rest}) / {right} - ({is_off})::INT")
                result = f"floor({ratio}) + ({ratio} - floor({ratio}) > 0.5)::INT"
        return f"CASE WHEN {right} != 0 THEN {result} END"

    def _power(self, depth: int) -> Term:
        base = self._operand(depth, *NUMBERS)
        family = base.kind.family
        style = self._chance.random()

        if family == "float" or (family == "int" and style < 0.2):
            exponent = self._chance.choice([0.5, 2.0, -1.0])
            number = self._define(as_float(base))
            power = self._define(f"pow({number}, {exponent})")
            sql = f"CASE WHEN isfinite({power}) OR NOT isfinite({number}) THEN {power} END"
            return self._node(f"({base.code} ** {exponent})", sql, ROUNDED, base, can_fail=True)

        if family == "int" and style < 0.4:
            sql = f"CASE WHEN {base.sql} BETWEEN 0 AND 63 THEN pow(2, {base.sql})::HUGEINT END"
            return self._checked(f"(2 ** {base.code})", sql, INT, base)

        factors = self._chance.randint(0, 3)
        kind = INT
        if family == "decimal":
            kind = decimal_kind(base.kind.scale * factors)
        if kind.scale > 30:
            raise Unsuitable
        sql = " * ".join([f"({base.sql} * 0 + 1)", *[base.sql] * factors])
        return self._checked(f"({base.code} ** {factors})", sql, kind, base)

    def _sign(self, depth: int) -> Term:
        operand = self._operand(depth, *NUMBERS)
        code, sql = self._chance.choice(
            [(f"{operand.code}.abs()", f"abs({operand.sql})"), (f"(-{operand.code})", f"-{operand.sql}")]
        )
        if operand.kind == FLOAT:
            return self._node(code, sql, FLOAT, operand)
        if operand.kind == UINT64:
            raise Unsuitable
        return self._checked(code, sql, operand.kind, operand)

    def _round(self, depth: int) -> Term:
        operand = self._operand(depth, *NUMBERS)
        places = self._chance.choice([-1, 0, 0, 1, 2])
        # printf rounds the exact value, as Python does.
        if operand.kind == FLOAT:
            sql = f"printf('%.{abs(places)}f', {operand.sql})::DOUBLE"
            return self._node(f"{operand.code}.round({abs(places)})", sql, FLOAT, operand)
        if operand.kind == UINT64:
            raise Unsuitable
        unit = _huge(10 ** max(0, operand.kind.scale - places))
        below = self._define(_exact_arithmetic(operand.sql, "//", unit))
        twice_rest = f"2 * ({_exact_arithmetic(operand.sql, '%', unit)})"
        goes_up = f"{twice_rest} > {unit} OR {twice_rest} = {unit} AND {below} % 2 != 0"
        return self._checked(
            f"{operand.code}.round({places})", f"({below} + ({goes_up})::INT) * {unit}", operand.kind, operand
        )

    def _cast(self, depth: int) -> Term:
        operand = self._operand(depth, *NUMBERS, "text", "bool")
        family = operand.kind.family
        value = operand.sql
        target = self._chance.choice(
            [pa.int8(), pa.uint32(), pa.int64(), pa.int64(), pa.decimal128(12, 1), pa.float64()]
        )

        if family == "int" and self._chance.random() < 0.25:
            target, kind, sql = pa.string(), TEXT, f"{value}::VARCHAR"
        elif target == pa.float64() and family in NUMBERS:
            kind, sql = FLOAT, as_float(operand)
            # Whether rounding to a float loses digits is open.
            if family != "float":
                self.unspecified = _any(self.unspecified, f"abs({value}) > {10**15}")
        elif pa.types.is_integer(target):
            unit = _huge(10**operand.kind.scale)
            whole = {
                "float": f"CASE WHEN {value} = floor({value}) THEN TRY_CAST({value} AS HUGEINT) END",
                "text": f"CASE WHEN regexp_full_match({value}, '-?[0-9]+') THEN TRY_CAST({value} AS HUGEINT) END",
                "bool": f"{value}::HUGEINT",
            }.get(family, f"CASE WHEN {value} % {unit} = 0 THEN {value} // {unit} END")
            name = {pa.int8(): "TINYINT", pa.uint32(): "UINTEGER", pa.int64(): "BIGINT"}[target]
            kind, sql = INT, f"TRY_CAST({whole} AS {name})::HUGEINT"
        elif family in ("int", "decimal") and target != pa.float64():
            scale = max(1, operand.kind.scale)
            digits = self._scaled(operand, scale)
            unit = _huge(10 ** (scale - 1))
            fits = f"{digits} % {unit} = 0 AND abs({digits} // {unit}) < {10**12}"
            kind, sql = decimal_kind(1), f"CASE WHEN {fits} THEN {digits} // {unit} END"
        else:
            raise Unsuitable

        term = self._node(f"{operand.code}.cast({type_code(target)})", sql, kind, operand, can_fail=True)
        return replace(term, type=target)

    # --- other types ---

    def _text_method(self, depth: int) -> Term:
        operand = self._operand(depth, "text")
        text = operand.sql
        word = self._chance.choice(["a", "b", "é", " ", "ab", ",", "0"])
        pattern = self._chance.choice(["a", "^a", "b$", "[0-9]+", "a.", "é|z"])
        offset = self._chance.randint(0, 3)
        length = self._chance.randint(0, 3)
        day = f"CASE WHEN regexp_full_match({text}, '\\d{{4}}-\\d\\d-\\d\\d') THEN TRY_CAST({text} AS DATE) END"

        call, sql, kind = self._chance.choice([
            (f"contains({pattern!r})", f"regexp_matches({text}, {quoted(pattern)})", BOOL),
            (f"starts_with({word!r})", f"starts_with({text}, {quoted(word)})", BOOL),
            (f"ends_with({word!r})", f"ends_with({text}, {quoted(word)})", BOOL),
            ("to_lowercase()", f"lower({text})", TEXT),
            ("to_uppercase()", f"upper(replace({text}, 'ß', 'SS'))", TEXT),
            ("strip_chars()", f"trim({text}, ' \t')", TEXT),
            (f"strip_chars({word!r})", f"trim({text}, {quoted(word)})", TEXT),
            ("len_chars()", f"length({text})::HUGEINT", INT),
            (f"slice({offset}, {length})", f"substring({text}, {offset + 1}, {length})", TEXT),
            (f"slice({-1 - offset})", f"right({text}, {1 + offset})", TEXT),
            (f"replace_all({pattern!r}, '_')", f"regexp_replace({text}, {quoted(pattern)}, '_', 'g')", TEXT),
            (f"split({word!r})", f"string_split({text}, {quoted(word)})", TEXTS),
            ("to_date()", day, DATE),
            ("to_datetime('%Y-%m-%d')", f"({day})::TIMESTAMP", timestamp_kind(None)),
        ])  # fmt: skip
        return self._node(f"{operand.code}.str.{call}", sql, kind, operand, can_fail=True)

    def _time_method(self, depth: int) -> Term:
        operand = self._operand(depth, "date", "timestamp")
        zone = operand.kind.zone
        local = operand.sql
        if zone:
            local = f"timezone('{zone}', timezone('UTC', {local}))"
        every, unit = self._chance.choice([("1d", "day"), ("1mo", "month"), ("1y", "year")])
        start = f"date_trunc('{unit}', {local})::{operand.kind.family}"
        if zone:
            start = f"timezone('UTC', timezone('{zone}', {start}))"
        choices = [(f"{part}()", f"{part}({local})::HUGEINT", INT) for part in ("year", "month", "day")]
        choices.append((f"truncate('{every}')", start, operand.kind))
        if operand.kind != DATE:
            choices += [("hour()", f"hour({local})::HUGEINT", INT), ("date()", f"{local}::DATE", DATE)]
        call, sql, kind = self._chance.choice(choices)
        return self._node(f"{operand.code}.dt.{call}", sql, kind, operand)

    def _moment_arithmetic(self, depth: int) -> Term:
        left = self._operand(depth, "date", "timestamp")
        start = f"epoch_us({left.sql})::HUGEINT"
        if self._chance.random() < 0.5:
            right = self._partner(depth, left)
            length = self._of_limited_size(f"{start} - epoch_us({right.sql})")
            return self._node(f"({left.code} - {right.code})", length, DURATION, left, right)
        right = self._partner(depth, Term("", "", DURATION))
        symbol = self._chance.choice(["+", "-"])
        sql = f"make_timestamp({self._of_limited_size(f'{start} {symbol} {right.sql}')}::BIGINT)"
        if left.kind == DATE:
            sql = f"CASE WHEN {right.sql} % {DAY} = 0 THEN {sql}::DATE END"
        if left.kind.zone:  # For other years, the databases of zones differ.
            self.unspecified = _any(self.unspecified, f"year({sql}) NOT BETWEEN 1969 AND 2036")
        return self._node(f"({left.code} {symbol} {right.code})", sql, left.kind, left, right, can_fail=True)

    def _duration_arithmetic(self, depth: int) -> Term:
        left = self._operand(depth, "duration")
        symbol = self._chance.choice(["+", "-", "*", "/", "//", "%"])
        if symbol == "*":
            factor = self._chance.choice([-1, 0, 3])
            return self._node(
                f"({left.code} * {factor})", self._of_limited_size(f"{left.sql} * {factor}"), DURATION, left
            )
        right = self._partner(depth, left)
        code = f"({left.code} {symbol} {right.code})"
        if symbol == "/":
            sql = self._float_arithmetic(as_float(left), symbol, as_float(right))
            return self._node(code, sql, ROUNDED, left, right, can_fail=True)
        sql = self._of_limited_size(_exact_arithmetic(left.sql, symbol, right.sql))
        return self._node(code, sql, INT if symbol == "//" else DURATION, left, right, can_fail=True)

    def _of_limited_size(self, microseconds: str) -> str:
        name = self._define(microseconds)
        self.unspecified = _any(self.unspecified, f"abs({name}) > {_MICROSECONDS_MAX}")
        return self._define(f"CASE WHEN abs({name}) <= {_MICROSECONDS_MAX} THEN {name} END")

    def _nested_method(self, depth: int) -> Term:
        operand = self._operand(-1, "list", "struct")
        if operand.kind.family == "list":
            return self._node(f"{operand.code}.list.len()", f"len({operand.sql})::HUGEINT", INT, operand)
        field, type, kind = self._chance.choice([("a", "HUGEINT", INT), ("b", "VARCHAR", TEXT)])
        sql = f"struct_extract({operand.sql}, '{field}')::{type}"
        return self._node(f"{operand.code}.struct.field('{field}')", sql, kind, operand)

    def _apply(self, depth: int) -> Term:
        first = self._operand(-1)
        second = self._operand(-1)
        if first.kind.family in _COMPARABLE and self._chance.random() < 0.5:
            function, sql, kind = (
                "lambda a, b: None if b is None else a",
                f"if({second.sql} IS NULL, NULL, {first.sql})",
                first.kind,
            )
        else:
            function, sql, kind = (
                "lambda a, b: (a is None) + 2 * (b is None)",
                f"(({first.sql} IS NULL)::INT + 2 * ({second.sql} IS NULL)::INT)::HUGEINT",
                INT,
            )
        code = f"jr.apply({function}, {first.sql!r}, {second.sql!r}, type={type_code(kind.widest)})"
        return replace(self._node(code, sql, kind), type=kind.widest)


def _exact_arithmetic(left: str, symbol: str, right: str) -> str:
    """Return SQL for integers that rounds down. DuckDB's `//` and `%` round towards zero."""
    if symbol in ("+", "-"):
        return f"{left} {symbol} {right}"
    divisor = f"nullif({right}, 0)"
    is_off = f"({left} % {divisor} != 0 AND ({left} < 0) != ({right} < 0))::INT"
    if symbol == "//":
        return f"{left} // {divisor} - {is_off}"
    return f"{left} % {divisor} + {is_off} * {right}"


def _as_expression(term: Term) -> str:
    """Return code for a place where a bare string would name a column."""
    if term.code.startswith("'"):
        return f"jr.lit({term.code})"
    return term.code


# Each operation, with the families that its result may have.
_OPERATIONS: list[tuple[Callable[[Expressions, int], Any], tuple[str, ...]]] = [
    *[(Expressions._comparison, ("bool",))] * 4,
    *[(Expressions._logic, ("bool",))] * 2,
    *[(Expressions._arithmetic, NUMBERS)] * 6,
    *[(Expressions._text_method, ("text", "bool", "int", "date", "timestamp"))] * 3,
    *[(Expressions._time_method, ("int", "date", "timestamp"))] * 2,
    (Expressions._null_test, ("bool",)),
    (Expressions._membership, ("bool",)),
    (Expressions._when, _COMPARABLE),
    (Expressions._coalesce, _COMPARABLE),
    (Expressions._power, NUMBERS),
    (Expressions._moment_arithmetic, ("date", "timestamp", "duration")),
    (Expressions._duration_arithmetic, ("duration", "int")),
    (Expressions._sign, NUMBERS),
    (Expressions._round, NUMBERS),
    (Expressions._cast, (*NUMBERS, "text")),
    (Expressions._nested_method, ("int", "text")),
    (Expressions._apply, ("int",)),
]
