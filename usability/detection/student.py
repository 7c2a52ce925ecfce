"""The state of one student in one app, split into three parts by how often each is needed.

Five in six observations are counts of keystrokes or movement, which need only `StudentState`. The others also
need its `Notes`. Most of the state is in the `Record`, which only answers and signals need. Between steps all
three are serialised, and the two inner parts are decoded only on access.

Each field must therefore hold exactly its declared type. An int in a `float` field comes back as a float. Any
other mismatch, including a bool for a number, fails to decode and breaks the fold for the whole classroom.
"""

from typing import TYPE_CHECKING, Any

import msgspec

from usability.detection.detector import COUNTS, NEVER
from usability.detection.episodes import FamilyState
from usability.detection.kinds import ANSWER, SignalFamily
from usability.detection.packing import compressed, decompressed, encoded
from usability.detection.phrases import PHRASES
from usability.detection.practice import NO_PRACTICE, Practice
from usability.detection.registry import DETECTORS
from usability.detection.strip import EncodedMarks, StripPoint, decoded_marks

FAMILIES = ""  # The key in `dues`, next to the detector names, for the earliest timer of any family.
# Detector names, grouped by the part that holds their state: StudentState, Record and Notes.
COUNT_DETECTORS = frozenset(detector.name for detector in DETECTORS if detector.listens & COUNTS)
ANSWER_DETECTORS = frozenset(detector.name for detector in DETECTORS if detector.listens == {ANSWER})
OTHER_DETECTORS = frozenset(detector.name for detector in DETECTORS) - COUNT_DETECTORS - ANSWER_DETECTORS


def _states_type(names: frozenset[str]) -> type[msgspec.Struct]:
    """Define a struct with one field per detector in `names`, so that each state decodes as its own type."""
    fields = [
        (detector.name, detector.State, msgspec.field(default_factory=detector.start))
        for detector in DETECTORS
        if detector.name in names
    ]
    return msgspec.defstruct("States", fields, array_like=True, gc=False)


if TYPE_CHECKING:
    CountStates = Any
    AnswerStates = Any
    OtherStates = Any
else:
    CountStates, AnswerStates, OtherStates = map(
        _states_type, (COUNT_DETECTORS, ANSWER_DETECTORS, OTHER_DETECTORS)
    )


class Record(msgspec.Struct, array_like=True, gc=False):
    """The state that answers and signals change. It is kept compressed, since ids, names and evidence repeat."""

    states: AnswerStates = msgspec.field(default_factory=AnswerStates)
    families: dict[SignalFamily, FamilyState] = {}
    strip: EncodedMarks = ()  # continued in `Notes.marks`
    practice: Practice = NO_PRACTICE
    last_episode_ms: int = 0  # when an episode was last open
    timed: tuple[int, ...] = ()  # 16-bit hashes of the items that this student has added a time to
    at_once_ids: tuple[str, ...] = ()  # ids of the latest observations folded on receipt, to skip duplicates


class Notes(msgspec.Struct, array_like=True, gc=False):
    """The state that changes between answers, such as on a hint, a completion or a page turn."""

    states: OtherStates = msgspec.field(default_factory=OtherStates)
    marks: EncodedMarks = ()  # the newest strip marks, followed only by `StudentState.typing`
    outcome_watermarks: dict[str, tuple[int, str]] = {}  # by metric type


class StudentState(msgspec.Struct, array_like=True, gc=False):
    """The whole state of one student in one app. The engine modifies it in place."""

    student_id: str
    app_name: str
    states: CountStates = msgspec.field(default_factory=CountStates)
    kept_notes: Notes | bytes = msgspec.field(default_factory=Notes)  # access through `notes`
    kept_record: Record | bytes = msgspec.field(default_factory=Record)  # access through `record`
    session_ids: tuple[str, ...] = ()  # the most recently started sessions
    watermark_ms: int = 0  # (watermark_ms, watermark_id): the latest observation folded
    watermark_id: str = ""
    last_activity_ms: int = 0
    has_left: bool = False
    # Two summaries of the record, so that the classroom can read them without decompressing it.
    has_episode: bool = False  # whether any episode is open
    topics_seen_ms: dict[int, int] = {}  # the result of `class_stuck.topics_seen`
    typing: StripPoint | None = None  # the typing bin that is still collecting keystrokes
    due_ms: int = NEVER  # event time of the next timer
    # The due time of each running timer, by detector name or FAMILIES. It is valid only for `plan`.
    dues: dict[str, int] = {}
    plan: Any = None
    lull_ms: int = 0  # when this student's absence was last found to be part of a lull
    # The last activity was a completion or a wrong answer, which explains a stop.
    has_own_reason: bool = False
    elsewhere_ms: int = 0  # when the student was last seen in another app or session
    trailing_until_ms: int = 0  # until then, counts belong to the submission that was the last activity
    last_event_ms: int = 0  # the last blur, or the last activity other than a count
    departed_ms: int = 0  # when the student last went to another app, or left with the timetable

    @property
    def notes(self) -> Notes:
        """The mutable notes, decoded on first access."""
        if isinstance(self.kept_notes, bytes):
            self.kept_notes = _NOTES.decode(self.kept_notes)
        return self.kept_notes

    @property
    def record(self) -> Record:
        """The mutable record, decompressed and decoded on first access."""
        if isinstance(self.kept_record, bytes):
            self.kept_record = _RECORD.decode(decompressed(self.kept_record, dictionary=PHRASES))
        return self.kept_record

    def decode_parts(self) -> None:
        """Decode the notes and record now. Raises `msgspec.DecodeError` or `zstd.ZstdError` if they are invalid."""
        decoded_marks(self.record.strip + self.notes.marks)

    def encode_parts(self) -> bytes:
        """Encode the notes and record if they are decoded, and return the compressed record."""
        if type(self.kept_notes) is Notes:
            self.kept_notes = encoded(self.kept_notes)
        if not isinstance(self.kept_record, bytes):
            self.kept_record = compressed(encoded(self.kept_record), dictionary=PHRASES)
        return self.kept_record

    def states_holding(self, name: str) -> msgspec.Struct:
        """Return the struct that holds the state of detector `name`, in the field of that name."""
        part = self if name in COUNT_DETECTORS else self.record if name in ANSWER_DETECTORS else self.notes
        states: msgspec.Struct = part.states
        return states

    def state_of(self, name: str) -> Any:
        """Return the state of detector `name`."""
        return getattr(self.states_holding(name), name)

    def set_state(self, name: str, state: object) -> None:
        """Replace the state of detector `name`."""
        setattr(self.states_holding(name), name, state)


_NOTES = msgspec.msgpack.Decoder(Notes)
_RECORD = msgspec.msgpack.Decoder(Record)
