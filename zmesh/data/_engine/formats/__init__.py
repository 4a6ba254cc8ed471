"""File formats: listing, reading and writing files.

All files of a source share one schema, so a row's types do not depend on which files a task reads. It comes from the
footers of Parquet files, and from a scan of CSV and JSON files. Arrow's own inference cannot be used: it silently drops
leading zeros, rounds long integers, and takes quadratic memory if the keys of JSON objects are data.

A plan without user functions or writes may skip the scan of CSV files. It runs with the types of the first rows, which
every task verifies. A type that fits all rows is the one that inference would choose, because the sample has ruled out
all narrower ones. Otherwise the blocks are discarded, and inference runs.

The driver repeats inference if the size or time of a local file has changed. In object storage that would take a
request for each file, so tasks verify a checksum of the first bytes, and the size of any file that is split.

An overwrite is committed by a manifest, because neither object stores nor NFS can swap two directories atomically.
"""
