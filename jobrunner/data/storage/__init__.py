"""Byte-level access to local files, object stores and HDFS. `formats` converts the bytes to records.

    urls                  URL parsing, canonicalization and secret masking
    listing, globs        input listing
    filesystem            opening inputs, locally or through fsspec
    http_files            reading from web servers
    compression           streaming codecs
    record_files          files of numbered records, each of which can be read alone
    partition_columns     Hive-style columns from directory names
    locations             data locality, using `mounts` and WebHDFS
    native_hdfs           the file system of hdfs:// URLs
    object_store, hdfs    the operations that output committers need; `s3` and `gcs` specialize the former
    capabilities          opening an object store and probing its capabilities
    concurrency           sending independent requests together

Local files bypass fsspec, which is too slow for thousands of small files.

This package must not depend on jobs, attempts or commits. It never writes to the final path of an output.
"""
