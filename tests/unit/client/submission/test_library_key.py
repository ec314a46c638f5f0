"""Which programs may configure a library before importing it, and so cannot inherit it from an earlier job."""

import pytest

from jobrunner.client.submission.library_key import _may_configure_before_import, _top_level
from jobrunner.engine.shipping.packing.local_modules import MODULES_MAX


@pytest.mark.parametrize(
    ("sources", "may_configure"),
    [
        (["import own.first; print(); import own.second", "import own.first, library"], False),
        (["import library; print()", "import other"], False),
        (["print(); import library"], True),
        (["import library; library.use(1); import own.module", "import plugin"], True),
        (["import library; library.mode = 1", "import library.part"], True),
    ],
)
def test_only_installed_packages_count(sources: list[str], may_configure: bool) -> None:
    top_levels = [compile(source, "module.py", "exec") for source in sources]
    assert _may_configure_before_import(top_levels, [], own_packages={"own"}) == may_configure


def test_second_job_with_the_most_modules_compiles_none_again() -> None:
    sources = [f"number = {number}".encode() for number in range(MODULES_MAX)]
    first = [_top_level(source) for source in sources]
    assert all(_top_level(source) is code for source, code in zip(sources, first, strict=True))
