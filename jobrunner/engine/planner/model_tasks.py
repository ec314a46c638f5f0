"""The number of rows in each task that feeds a model. Bytes say little there, since a URL may stand for an image.

rows (batches of 256, 16 slots)   rows in a task
1,000                             63      one task for each slot, because the decoding may be slow
10,000                            256     whole batches, although that gives fewer than ten tasks for each slot
100,000                           512     about ten tasks for each slot
10,000,000                        1,024   more tasks, because a few rounds of them wait on disk for the model
"""

import msgspec

from jobrunner.support.encoding.integers import divide_up

# A task whose output waits has this many batches at most, or this many rows if that is more.
_BATCHES_MAX = 4
_ROWS_MAX = 1_024


class ModelInput(msgspec.Struct, frozen=True):
    """How the rows of a stage reach a model, in that stage or in one that has the same tasks."""

    batch_rows: int = 1
    waits_on_disk: bool = False  # The model is in a later stage.
    may_add_rows: bool = False  # A step before the model may turn one row into many, so a few may be much work.

    @property
    def rows_max(self) -> int:
        return self.batch_rows * max(_BATCHES_MAX, _ROWS_MAX // self.batch_rows)

    def task_rows(self, rows: int, *, tasks: int, slots: int, tasks_max: int) -> int:
        """Return the rows of each task, or 0 if the `tasks` of any expensive function suit this input too."""
        if self.waits_on_disk and rows > tasks * self.rows_max:
            return max(self.rows_max, self.batch_rows * divide_up(rows, tasks_max * self.batch_rows))
        if self.batch_rows == 1:
            return 0

        batches = divide_up(rows, self.batch_rows)
        if self.may_add_rows and batches < tasks:
            return 0
        if batches < slots:
            return divide_up(rows, slots)
        return self.batch_rows * max(1, batches // tasks)
