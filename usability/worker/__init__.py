"""The detection worker.

`loop` claims partitions (`ownership`), reads their metrics (`stored_stream`), folds them through
`usability.detection` and writes the result (`decisions`). `duties` are its periodic jobs.
"""
