"""Metrics ingest: from the bytes of a request to committed rows, and on to detection.

`endpoint` handles the request. It validates the body (`decode`), looks up each student's classroom
(`roster`), encodes the rows (`copy`) and queues them (`batch`, `buffer`) for a group commit (`transaction`).
Committed rows are published to detection through Redis (`stream`); detection reads whatever it missed from
the table (`rows`). A batch that is sent again gets its first response (`repeats`). Synchronous code stores
metrics with `direct`, and `adapters` translates xAPI and Caliper into metrics.
"""
