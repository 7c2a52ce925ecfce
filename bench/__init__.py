"""Benchmarks. Each prints one JSON line per figure: `{"bench", "figure", "value", "unit", "runs"}`."""
