"""The learning record store (LRS) at /xapi/, for xAPI 1.0.3 and 2.0 (IEEE 9274.1.1).

It stores statements and documents, and turns statements into metrics for detection. Its modules are:

- Validation: `values` (primitive types), `actors`, `activities` and `statement`.
- Statement logic: `references` (search keys), `fingerprint` (duplicate detection), `shapes` (response formats),
  `multipart` and `signatures` (attachments).
- Database: `models`, `store` (writing and deleting statements), `query` (reading them) and `documents`.
- Receiving statements: `receiving`, `processing` (from request body to rows and metrics) and `clocks` (device
  clock correction).
- HTTP: `web`, `resources`, `query_params` (query parameters), `versions` and `pupils` (what a session token may
  do).
"""
