"""Counters for bad input, which name a bounded number of files."""

from jobrunner.spec.file_counts import BAD_RECORDS, JOB_FILES_MAX, UNDECODABLE, closing_lines, surplus


def test_job_lists_bounded_number_of_files_but_counts_all_lines() -> None:
    """Ten thousand Latin-1 files must not create ten thousand counters on the masters."""
    job: dict[str, int] = {}
    for task in range(100):
        counters: dict[str, int] = {}
        for file in range(10):
            UNDECODABLE.count(counters, f"/in/{task}-{file}", 2)
            BAD_RECORDS.count(counters, f"/in/{task}-{file}")
        for name in surplus(job, counters):
            del counters[name]
        for name, amount in counters.items():
            job[name] = job.get(name, 0) + amount
    assert job[UNDECODABLE.total] == 2_000
    assert job[BAD_RECORDS.total] == 1_000
    assert 2 * JOB_FILES_MAX <= len(job) - 2 < 2 * (JOB_FILES_MAX + 3)


def test_summary_reports_undecodable_lines_files_and_remedy() -> None:
    """Without a warning, results from undecodable input would look normal."""
    assert list(closing_lines({"input.records": 5})) == []
    counters = {UNDECODABLE.total: 9, UNDECODABLE.name("/in/a.txt"): 2, UNDECODABLE.name("/in/b.txt"): 7}
    (line,) = closing_lines(counters)
    assert "9 lines" in line and "(7 in /in/b.txt, 2 in /in/a.txt)" in line and "input.encoding" in line
    assert "other files" in next(closing_lines({**counters, UNDECODABLE.total: 10}))


def test_summary_reports_location_of_bad_records() -> None:
    """Users must always see how many records were skipped."""
    counters = {BAD_RECORDS.total: 3, BAD_RECORDS.name("/in/a.csv"): 3}
    (skipped,) = closing_lines(counters)
    assert "3 in /in/a.csv" in skipped and "on_error='keep'" in skipped
    (kept,) = closing_lines({**counters, "input.bad_records_kept": 3})
    assert "_bad_records/" in kept and "on_error" not in kept and "--output" not in kept
    printed = next(closing_lines({**counters, "input.bad_records_kept": 3}, output_stays=False))
    assert "--output" in printed
