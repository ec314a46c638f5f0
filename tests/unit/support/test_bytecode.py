"""Each question about bytecode, asked of this Python's compiler. Nothing is parametrized, so all cases are quick."""

from textwrap import indent
from types import CodeType

from jobrunner.support import bytecode


def code_of(body: str) -> CodeType:
    """Compile the body of a function that has the parameters `self` and `row`, and can see the variable `outer`."""
    source = f"def enclosing(outer):\n def function(self, row):\n{indent(body, '  ')}"
    return next(code for code in bytecode.nested_code(compile(source, "", "exec")) if code.co_name == "function")


def test_used_names() -> None:
    code = code_of("import a; return lambda: B.c.d(outer)")
    assert set(bytecode.used_names(code)) == {"a", "B", "c", "d", "outer"}


def test_global_names() -> None:
    code = code_of("global A, B; A = C.d(row, outer); del B\nclass Local: field = E")
    assert set(bytecode.global_names(code)) - {"__name__"} == {"A", "B", "C", "E"}
    assert bytecode.assigned_globals(code) == {"A"}


def test_passed_globals() -> None:
    assert set(bytecode.passed_globals(code_of("return lambda: A.method(B, C.field)"))) == {"B"}


def test_changes_outer_variables() -> None:
    for body in ("global A; A = 1", "global A; del A", "nonlocal outer; outer += 1", "nonlocal outer; del outer"):
        assert bytecode.changes_outer_variables(code_of(body)), body
    assert not bytecode.changes_outer_variables(code_of("own = A + outer; return lambda: own"))


def test_assigned_variables() -> None:
    code = code_of("global A; nonlocal outer; A = outer = own = B; return lambda: own")
    assert bytecode.assigned_variables(code) == {"A", "outer"}


def test_changes_attributes() -> None:
    for body in ("row.a = self", "self.a.b = 1", "A.b += 1", "del self.a"):
        assert bytecode.changes_attributes(code_of(body), ignores_self=True), body
    for body in ("self.a = 1", "self.a = row"):
        assert not bytecode.changes_attributes(code_of(body), ignores_self=True), body
        assert bytecode.changes_attributes(code_of(body), ignores_self=False), body
    assert not bytecode.changes_attributes(code_of("return row.a"), ignores_self=False)


def test_imports() -> None:
    # So many names and constants need extended arguments.
    padding = "".join(f"row.a{number} = 'a{number}'\n" for number in range(300))
    for start in ("", padding):
        code = code_of(start + "import a.b; from ..c import d; load('e.f'); row.load('g'); print('h'); load('i j')")
        assert list(bytecode.imports(code, {"load"})) == [
            (0, "a.b", ()),
            (2, "c", ("d",)),
            (0, "e.f", ()),
            (0, "g", ()),
        ]
        assert bytecode.imported_modules(code) == {"a.b", "c"}
        assert bytecode.has_imports(code)
    assert not bytecode.has_imports(code_of(padding))


def test_lookups() -> None:
    code = code_of("os.env['a']; env.get('b'); env(NAME); env[row]; return lambda: env")
    assert [key for _, key in bytecode.lookups(code, {"env"}, {"NAME": "c"})] == ["a", "b", "c", None, None]


def test_returns_only_none() -> None:
    for body in ("yield 1", "if row: return\nyield lambda: 1"):
        assert bytecode.returns_only_none(code_of(body)), body
    for value in ("1", "'None'", "row", "row or None", "row if self else None"):
        assert not bytecode.returns_only_none(code_of(f"yield 1; return {value}")), value


def test_passed_words_leave_out_keys_and_keywords() -> None:
    def function(row, read):
        row["assigned"] = "stored"
        found = {"key": "value", "other": read("argument", keyword=row["item"])}
        keyed = {item: (item, "computed") for item in ("listed", "no word")}
        return found, keyed, row.get("got", "default"), "tested" in row

    assert bytecode.passed_words(function.__code__) == {"stored", "value", "argument", "listed", "default", "computed"}
