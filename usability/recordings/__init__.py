"""Recorded metrics and attempts: their file formats, and their replay, import and evaluation."""
