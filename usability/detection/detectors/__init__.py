"""The detectors, one per file. The registry picks up the `DETECTOR` of every module here."""
