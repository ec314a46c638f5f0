"""Counts of bad input, which name a bounded number of files."""

from jobrunner.support.spec.file_counts import (
    BAD_RECORDS,
    BAD_RECORDS_KEPT,
    TASK_FILES_MAX,
    UNDECODABLE,
    bad_input_warnings,
    count_file,
)


def test_task_names_only_its_first_files() -> None:
    by_file: dict[str, int] = {}
    for file in [*range(10), 0]:
        count_file(by_file, f"/in/{file}", 2)
    assert len(by_file) == TASK_FILES_MAX and by_file["/in/0"] == 4


def test_summary_reports_undecodable_lines_files_and_remedy() -> None:
    """Without a warning, results from undecodable input would look normal."""
    assert list(bad_input_warnings({"input.records": 5}, bad_records={}, undecodable_lines={}, failed_calls={})) == []
    files = {"failed_calls": {}, "bad_records": {}, "undecodable_lines": {"/in/a.txt": 2, "/in/b.txt": 7}}
    (line,) = bad_input_warnings({UNDECODABLE: 9}, **files)
    assert "9 lines" in line and "(7 in /in/b.txt, 2 in /in/a.txt)" in line and "input.encoding" in line
    assert "other files" in next(bad_input_warnings({UNDECODABLE: 10}, **files))


def test_summary_reports_location_of_bad_records() -> None:
    """Users must always see how many records were skipped."""
    files = {"bad_records": {"/in/a.csv": 3}, "undecodable_lines": {}, "failed_calls": {}}
    (skipped,) = bad_input_warnings({BAD_RECORDS: 3}, **files)
    assert "3 in /in/a.csv" in skipped and "on_error='keep'" in skipped
    (kept,) = bad_input_warnings({BAD_RECORDS: 3, BAD_RECORDS_KEPT: 3}, **files)
    assert "name='bad_records'" in kept and "on_error" not in kept and "--output" not in kept
    printed = next(bad_input_warnings({BAD_RECORDS: 3, BAD_RECORDS_KEPT: 3}, **files, keeps_output=False))
    assert "--output" in printed
