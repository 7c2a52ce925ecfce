"""Struggle detection: a pure fold from observations to the decisions that a teacher should see.

Nothing in this package reads a clock, draws a random number, does I/O or logs. It has three layers:

- Detectors (`detectors/`) read one student's observations in one app, and raise or clear *signals*.
- `episodes` merges the signals of one *family*, such as accuracy, into an *episode* with a severity. `engine`
  runs both layers for one student.
- `classroom` orders the observations of a whole class, opens *class cards* when several students are stuck on
  the same thing, and applies the alert `budget`. Its docstring names the modules that it is built from.

A worker uses it like this:

    from usability.detection.observations import from_metric      # stored metric -> Observation
    from usability.detection.policy import Profile, from_dict, to_dict
    from usability.detection.classroom import ClassroomState, Controls, start, step, rebuild, encode, decode

    state = start("classroom-id")
    state, decisions = step(
        state,
        observations,        # new observations of this classroom's students, in any order
        now_ms=now_ms,       # the worker's clock in Unix ms; with a backlog, received_ms of the last entry read
        roster=frozenset(),  # ids of enrolled students (others count for no class card and spend no budget)
        profile=Profile(),   # the classroom's profile; app_profiles={app: Profile} overrides it per app
        controls=Controls(), # class pause, snoozes, dismissals, UTC offset for quiet hours
        must_pause=callback, # to bound the step's time; the next step continues where it paused
    )

Call `step` every 250 ms, even without observations, so that timers fire. It returns these decisions in order:

    EpisodeOpened(episode, alert, interrupts, held_back)     -> insert event + alert
    EpisodeUpdated(episode, alert, interrupts, held_back)    -> new reason or evidence, same severity
    EpisodeEscalated(episode, alert, interrupts, held_back)  -> higher severity
    EpisodeClosed(episode)                                   -> ended at episode.closed_ms, by "evidence", "left" or "lull"
    Recovered(student_id, app_name, at_ms, reason, evidence) -> a positive card, never interrupts
    AppHealth(student_id, app_name, signal)                  -> about the app, no alert
    LeftOut(student_id, app_name, metric_type, error)        -> a detector raised an exception
    ClassStuckOpened(card, interrupts, held_back) / ClassStuckUpdated(card, interrupts, held_back)
    ClassStuckClosed(card, at_ms)

`episode.id` is a UUID derived from student, app, family and onset, so a unique key makes writing a decision
idempotent. `episode.revision` numbers the episode's decisions from 1. With `interrupts=False` the alert only
appears in the ranked list, and `held_back` says why: "info", "budget", "quiet_hours", "snoozed", "paused",
"class_card", "already_told", "comparison", "dismissed" or "not_in_class". It is "" for an alert that
interrupts.

To add a detector, add a file to `detectors/`. The registry, profiles and families need no change. If it
listens to counts, see `Detector.quiet_until_ms`.

The state depends only on the observations and the clock. `rebuild(observations, now_ms=...)` gives the same
state as an uninterrupted fold, however that fold was divided into steps, except for how much of it still waits
in an `inbox`. `state.current_desk` reads a desk without that difference.
"""
