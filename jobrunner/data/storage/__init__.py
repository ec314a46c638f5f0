"""Byte-level access to local files, object stores and HDFS. `formats` converts the bytes to records.

    urls                  URL parsing, canonicalization and secret masking
    listing               input listing, using `globs` and `remote_tree`
    filesystem            opening inputs, locally or through fsspec; `native_hdfs` serves hdfs:// URLs
    options               the credentials and options of one job
    read_ahead            the reader of remote files; `http_files` reads from web servers
    client_cache          a fresh view of a path on a network file system
    permissions           the modes of new files and directories in an output
    protection            the mode, group and ACL that a replacement keeps
    temporary             the shared outputs through which clients collect results
    retries, traffic      the retry policy, the counters and the threads of all remote requests
    s3_filesystem         the file system of s3:// URLs, with the endpoint and credentials of `s3_access`
    blobs                 job data that is too large for the masters' log
    compression           streaming codecs; `zip_files` reads ZIP archives
    record_files          files of numbered records, each of which can be read alone
    partition_columns     Hive-style columns from directory names
    locations             data locality, using `mounts` and WebHDFS
    object_store, hdfs    the operations that output committers need; `s3` and `gcs` specialize `object_store`
    capabilities          opening an object store and probing its capabilities
    planning_cache        a cache of request results while a job is planned
    concurrency           sending independent requests together

Local files bypass fsspec, which is too slow for thousands of small files.

This package must not depend on jobs, attempts or commits. It never writes to the final path of an output.
"""
