"""The building blocks of user jobs.

reducers        built-in reducers
decorators      `@batch` and `@whole_split`
traits          how the runtime calls each kind of function
context         the running attempt, `counter()` and `param()`; `task_context` has the public `task()`
total_order     range partitioning
keys            the order-preserving key encoding
user_function   invocation of user functions and validation of their results
calls           the loop that calls a function for each record, batch or group
slot_state      what outlives a task: `setup_slot()` and the event loop
background      the threads that calls leave running, for which a task waits
timing          the time spent in each user function
rate_limit      the schedule of calls under `rate_limit`
pickling        pickling of keys and values as rows; `code_pickling` takes those that need cloudpickle
"""
