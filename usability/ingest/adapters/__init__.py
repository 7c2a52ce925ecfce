"""Translation of xAPI statements and Caliper events into metrics.

The translations are pure. They copy ids, numbers and booleans, never text that somebody typed. Any part of an
id that does not fit our id alphabet is replaced by a digest.
"""
