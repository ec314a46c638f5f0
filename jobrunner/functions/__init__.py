"""The building blocks of user jobs.

reducers        built-in reducers
decorators      `@batch` and `@whole_split`
context         `task()`, `counter()` and `param()`
total_order     range partitioning
keys            the order-preserving key encoding
user_function   invocation of user functions and validation of their results
pickling        pickling of keys and values as rows
"""
