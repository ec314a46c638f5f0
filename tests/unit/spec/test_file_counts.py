"""Counters for bad input, which name a bounded number of files."""

from jobrunner.spec.file_counts import BAD_RECORDS, JOB_FILES_MAX, UNDECODABLE, closing_lines, surplus


def test_job_names_few_files_but_counts_all_lines() -> None:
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
    assert list(closing_lines(counters)) == [
        "9 lines of the input held undecodable bytes (7 in /in/b.txt, 2 in /in/a.txt): "
        "set input.encoding to their encoding, or input.errors to choose how they are handled"
    ]
    assert "the rest in other files" in next(closing_lines({**counters, UNDECODABLE.total: 10}))


def test_summary_reports_location_of_bad_records() -> None:
    """Users must always see how many records were skipped."""
    counters = {BAD_RECORDS.total: 3, BAD_RECORDS.name("/in/a.csv"): 3}
    assert list(closing_lines(counters)) == [
        "3 bad records skipped (3 in /in/a.csv); to keep them, set input.bad_records = keep and Job(on_error='keep')"
    ]
    assert list(closing_lines({**counters, "input.bad_records_kept": 3})) == [
        "3 bad records skipped (3 in /in/a.csv); all kept in _bad_records/ of the output"
    ]
    printed = next(closing_lines({**counters, "input.bad_records_kept": 3}, output_stays=False))
    assert printed.endswith("; with --output they are kept there, in _bad_records/")
