"""The detection worker.

`loop` claims partitions (`ownership`) and loads a `room` for each of their `classrooms` (`checkpoints`). It reads
their metrics (`intake`, from `stored_stream`), folds them through `usability.detection` within its `limits`, and
writes the result (`decisions`). `duties` are its periodic jobs.
"""
