"""Black-box verification of a cluster: send traffic through the API, inject faults, check the history.

`api`, `traffic`, `chains`, `expiry`, `network`, `cluster`, `faults` and `run` produce a record of the run. `history`,
`linearizability`, `promises` and `verdict` check that record, and never talk to a cluster. See
docs/verify.md.
"""
