"""The functions of the top-level API, and the internal interface of the libraries."""
