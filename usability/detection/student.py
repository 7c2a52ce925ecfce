"""What is known of one pupil in one app, in three parts by how often it is needed.

Five of six observations are counts of strokes and movement, and need `StudentState` alone. The others need its
`Notes`. Most of the state is the `Record`, which only answers and signals need. Between steps all three are encoded,
and the two inner ones stay so until they are asked for. So each field holds just the type it names. A whole
number in a field typed `float` comes back as a fraction; any other wrong type, also a bool for a number, is not decoded and
breaks the room.
"""

from typing import TYPE_CHECKING, Any

import msgspec

from usability.detection.detector import COUNTS
from usability.detection.episodes import FamilyState
from usability.detection.kinds import ANSWER, SignalFamily
from usability.detection.packing import compressed, decompressed, encoded
from usability.detection.phrases import PHRASES
from usability.detection.practice import NO_PRACTICE, Practice
from usability.detection.registry import DETECTORS
from usability.detection.strip import StripPoint

NEVER = 1 << 62
FAMILIES = ""  # among the timers, which go by the names of detectors: the next of any family
# The names of the detectors, by the part that holds their states.
OF_COUNTS = frozenset(detector.name for detector in DETECTORS if detector.listens & COUNTS)
OF_ANSWERS = frozenset(detector.name for detector in DETECTORS if detector.listens == {ANSWER})
OF_THE_REST = frozenset(detector.name for detector in DETECTORS) - OF_COUNTS - OF_ANSWERS


def _states_type(names: frozenset[str]) -> type[msgspec.Struct]:
    """A struct with a field for each of these detectors, so that each state is decoded as its own type."""
    fields = [
        (detector.name, detector.State, msgspec.field(default_factory=detector.start))
        for detector in DETECTORS
        if detector.name in names
    ]
    return msgspec.defstruct("States", fields, array_like=True, gc=False)


if TYPE_CHECKING:
    StatesOfCounts = Any
    StatesOfAnswers = Any
    StatesOfTheRest = Any
else:
    StatesOfCounts, StatesOfAnswers, StatesOfTheRest = map(_states_type, (OF_COUNTS, OF_ANSWERS, OF_THE_REST))


class Record(msgspec.Struct, array_like=True, gc=False):
    """What answers and signals change. Kept compressed: ids, names and evidence stand in it several times."""

    states: StatesOfAnswers = msgspec.field(default_factory=StatesOfAnswers)
    families: dict[SignalFamily, FamilyState] = {}
    strip: tuple[StripPoint, ...] = ()  # goes on in `Notes.marks`
    practice: Practice = NO_PRACTICE
    last_episode_ms: int = 0  # when an episode was last open
    timed: tuple[int, ...] = ()  # items whose times have one of this pupil's, each by 16 bits
    at_once_ids: tuple[str, ...] = ()  # of the latest observations that were folded on receipt


class Notes(msgspec.Struct, array_like=True, gc=False):
    """What changes between answers, as with a hint, a completion or a page that is turned."""

    states: StatesOfTheRest = msgspec.field(default_factory=StatesOfTheRest)
    marks: tuple[StripPoint, ...] = ()  # the strip's latest; it ends with `StudentState.typing`
    outcome_watermarks: dict[str, tuple[int, str]] = {}  # by metric type


class StudentState(msgspec.Struct, array_like=True, gc=False):
    """Everything known of one pupil in one app. The engine changes it in place."""

    student_id: str
    app_name: str
    states: StatesOfCounts = msgspec.field(default_factory=StatesOfCounts)
    kept_notes: Notes | bytes = msgspec.field(default_factory=Notes)  # read them as `notes`
    kept_record: Record | bytes = msgspec.field(default_factory=Record)  # read it as `record`
    session_ids: tuple[str, ...] = ()  # those that began last
    watermark_ms: int = 0  # (watermark_ms, watermark_id): the latest observation folded
    watermark_id: str = ""
    last_activity_ms: int = 0
    has_left: bool = False
    # Two things of the record that the class may ask at each step, while that stays compressed.
    has_episode: bool = False  # one that is open
    topics_seen_ms: dict[int, int] = {}  # of `class_stuck.topics_seen`
    typing: StripPoint | None = None  # the strip's last mark, while that gathers strokes
    due_ms: int = NEVER  # event time of the next timer
    # When the timers that run are due, by detector and FAMILIES; they hold for the plan below only.
    dues: dict[str, int] = {}
    plan: Any = None
    lull_ms: int = 0  # when the class was last seen to share this pupil's absence
    has_own_reason: bool = False  # to stop: the last activity was a completion or a wrong answer
    elsewhere_ms: int = 0  # when the pupil was last found at another app or in another session

    @property
    def notes(self) -> Notes:
        """The notes, to be read or changed."""
        if isinstance(self.kept_notes, bytes):
            self.kept_notes = _NOTES.decode(self.kept_notes)
        return self.kept_notes

    @property
    def record(self) -> Record:
        """The record, to be read or changed. To fetch it and put it away takes as long as four observations."""
        if isinstance(self.kept_record, bytes):
            self.kept_record = _RECORD.decode(decompressed(self.kept_record, beside=PHRASES))
        return self.kept_record

    def take_out(self) -> None:
        """Decode notes and record. Raises msgspec.DecodeError or zlib.error where they are not ours."""
        self.kept_notes, self.kept_record = self.notes, self.record

    def put_away(self) -> bytes:
        """Encode notes and record, where they were asked for; the record as it is kept from now on."""
        if type(self.kept_notes) is Notes:
            self.kept_notes = encoded(self.kept_notes)
        if not isinstance(self.kept_record, bytes):
            phrases = PHRASES if self.has_episode else b""
            self.kept_record = compressed(encoded(self.kept_record), beside=phrases)
        return self.kept_record

    def states_with(self, name: str) -> msgspec.Struct:
        """The states among which this detector's is, as the field of its name."""
        part = self if name in OF_COUNTS else self.record if name in OF_ANSWERS else self.notes
        states: msgspec.Struct = part.states
        return states

    def state_of(self, name: str) -> Any:
        """The state of the detector of this name."""
        return getattr(self.states_with(name), name)

    def set_state(self, name: str, state: object) -> None:
        """Replace the state of the detector of this name."""
        setattr(self.states_with(name), name, state)


_NOTES = msgspec.msgpack.Decoder(Notes)
_RECORD = msgspec.msgpack.Decoder(Record)
