"""The strings common in episode evidence, used as the compression dictionary for a student's record.

A missing phrase only costs memory. Any change makes existing snapshots unusable, like a detector's new version.
"""

from usability.detection.packing import as_dictionary, encoded

# One line per kind of finding: its key, the fixed parts of its sentence, and the names of its parameters,
# numbers and thresholds. Frequent ones come last, where back-references are shorter.
_LINES = """
asked_for_help|Asked for help|times|requests
away|The app has not been in front for |away_s|strong_s
pace_drop|The last | answers took much longer than usual: |, usual |took_s|usual_s|slow_answers
correction_burst| % of key presses are corrections, usual |share|strokes|usual_low|usual_high
idle_after_wrong|Nothing typed or tapped for | after a wrong answer|idle_s|warn_s
rapid_guess| answers wrong|clip|fast_wrong|similar
hint_avoid| with no hint between them; |wrong
hint_rush| hints opened|, each within |fast_s|last_hint_seen
hesitation_repeated| long pauses| within |, the longest |duration|pauses|longest_s|pause_s|repeated|long_s
wheel_spin_risk| right so far, not three in a row|score|from_try
wheel_spinning| tries at |, never three right in a row|tries|skill|opportunities|right_in_a_row
low_recent_success| of the last | answers right|right|given|at_skill|answers|low|window|clear
error_streak| in a row|count|noun|wrong answers|on_item|hints_opened|item|hints|errors_in_a_row|warn|strong
answer|hesitation|idle|progress|accuracy|guessing|pause|medium|high|critical|hint|completion|typing
"""
PHRASES = as_dictionary(
    encoded([phrase for line in _LINES.strip().splitlines() for phrase in line.split("|")])
)
