"""Parsing and validation of a request body. Valid metrics are kept, and each invalid one gets a `Rejection`.

No free text gets through. Every string in a metric is an id from a restricted alphabet without spaces, a
version or a timestamp, and metadata has a fixed set of keys. Of a rejected metric, only the reason is stored
or logged.
"""

from usability.ingest.decode.ids import (
    APP_NAME_LIMIT,
    BATCH_ID_LIMIT,
    LINK_RULE,
    METADATA_ID_LIMIT,
    SESSION_ID_LIMIT,
    STUDENT_ID_LIMIT,
    TYPE_LIMIT,
    can_be_linked,
    is_id,
)
from usability.ingest.decode.shapes import (
    BATCH_LIMIT,
    CLICK_TYPES,
    METRIC_TYPES,
    NUMBER_LIMIT,
    Decoded,
    Malformed,
    Metadata,
    Metric,
    Place,
    Rejection,
    Sitting,
    TooManyItems,
)
from usability.ingest.decode.validation import (
    AGE_TOO_HIGH,
    TOO_NEW,
    TOO_OLD,
    UNKNOWN_TYPE,
    Rules,
    Violation,
    decode,
    validate_values,
)

__all__ = [
    "AGE_TOO_HIGH",
    "APP_NAME_LIMIT",
    "BATCH_ID_LIMIT",
    "BATCH_LIMIT",
    "CLICK_TYPES",
    "LINK_RULE",
    "METADATA_ID_LIMIT",
    "METRIC_TYPES",
    "NUMBER_LIMIT",
    "SESSION_ID_LIMIT",
    "STUDENT_ID_LIMIT",
    "TOO_NEW",
    "TOO_OLD",
    "TYPE_LIMIT",
    "UNKNOWN_TYPE",
    "Decoded",
    "Malformed",
    "Metadata",
    "Metric",
    "Place",
    "Rejection",
    "Rules",
    "Sitting",
    "TooManyItems",
    "Violation",
    "can_be_linked",
    "decode",
    "is_id",
    "validate_values",
]
