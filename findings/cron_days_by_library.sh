#!/usr/bin/env bash
# Python cron libraries read "0 0 1 * 1" as three different schedules, and "0 0 */2 * 1" as three others.
#                 0 0 1 * 1                       0 0 */2 * 1
#     croniter    each 1st, and each Monday       each odd day, and each Monday
#     cronsim     each 1st, and each Monday       Mondays that are odd days
#     crontab     Mondays that are the 1st        Mondays that are odd days
#     APScheduler Tuesdays that are the 1st       Tuesdays that are odd days
# In 2024, the first expression fires on 62 days, 3 days or 1 day, without any warning. cronsim matches Debian's cron.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages \
  croniter==7.0.0 cronsim==2.8 crontab==1.0.5 apscheduler==3.11.3
PYTHONPATH=packages python3 - <<'PYTHON'
from datetime import datetime, timedelta, timezone

from apscheduler.triggers.cron import CronTrigger
from croniter import croniter
from cronsim import CronSim
from crontab import CronTab

START, END = datetime(2023, 12, 31, 12, tzinfo=timezone.utc), datetime(2024, 12, 31, 12, tzinfo=timezone.utc)
following = {
    "croniter": lambda line, now: croniter(line, now).get_next(datetime),
    "cronsim": lambda line, now: next(CronSim(line, now)),
    "crontab": lambda line, now: CronTab(line).next(now, default_utc=True, return_datetime=True),
    "apscheduler": lambda line, now: CronTrigger.from_crontab(line, "UTC").get_next_fire_time(None, now),
}


def days(library, line):
    found, now = set(), START
    while (now := following[library](line, now + timedelta(seconds=1))) < END:
        found.add(now.date())
    print(f"{line} for {library}: {len(found)} days of 2024, {min(found):%a %d %b} the first")
    return found


year = [(START + timedelta(days=n)).date() for n in range(1, 367)]
first, odd = ({day for day in year if test(day.day)} for test in (lambda n: n == 1, lambda n: n % 2))
monday, tuesday = ({day for day in year if day.isoweekday() == n} for n in (1, 2))
for line, some, by_cronsim in (("0 0 1 * 1", first, first | monday), ("0 0 */2 * 1", odd, odd & monday)):
    assert days("croniter", line) == some | monday
    assert days("cronsim", line) == by_cronsim
    assert days("crontab", line) == some & monday
    assert days("apscheduler", line) == some & tuesday
PYTHON
