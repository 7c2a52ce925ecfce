"""The HTTP API of coordination, with one module per resource.

Views only validate requests and shape responses. Services make the changes, and selectors do the reads.
"""
