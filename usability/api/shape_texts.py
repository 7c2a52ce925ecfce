"""The OpenAPI descriptions of the selectors' dataclasses, whose own docstrings address developers."""

SHAPE_TEXTS: dict[str, tuple[str, dict[str, str]]] = {
    "AppHealth": (
        "Problems in an app and its clients over a period.",
        {
            "metrics": "The number of metrics accepted.",
            "rejected": (
                "The number of rejected metrics, by reason. `bad_body`, `bad_parameter`, `id_taken`, "
                "`not_for_a_token`, `too_many_metrics` and `wrong_content_type` count whole requests with metrics, "
                "xAPI statements or Caliper events, of a key or token that belongs to the app. "
                "`foreign_app` counts a metric again each time it is sent."
            ),
            "dead_clicks": "Clicks that had no effect, as `[item, count]` for the top 20 items.",
            "rage_clicks": "Bursts of rapid clicks, as `[item, count]` for the top 20 items.",
            "error_clicks": "Clicks followed by a script error, as `[item, count]` for the top 20 items.",
            "late_share": "The share of accepted metrics that arrived over a minute late. Null without metrics.",
            "sdk_versions": (
                "The number of metrics that name each SDK version, for the 50 most common. gaia.js names its "
                "version once per batch."
            ),
        },
    ),
    "Bucket": (
        "A pupil's totals in one time bucket.",
        {
            "at": "The start of the bucket.",
            "errors": "The sum of the `error` metrics.",
            "attempts": "The number of answers.",
            "right": "The number of right answers.",
            "hesitation_s": "The total length of hesitations and pauses, in seconds.",
            "late": "The number of metrics marked `late`.",
            "correction_share": "Backspaces as a share of key presses plus backspaces. Null without key presses.",
            "error_rate": "Wrong answers as a share of all answers. Null without answers.",
        },
    ),
    "ClassCard": (
        "A class, and how many of its pupils need attention now.",
        {
            "pupils": "The number of pupils enrolled.",
            "needs_now": (
                "The number of pupils with a high or critical signal who are not snoozed, being "
                "helped or asking for help."
            ),
            "asked_for_help": "The number of pupils with a help request that no teacher is on the way to.",
            "active": (
                "The number of pupils who sent a metric in the last five minutes, unless their latest one "
                "counts in another class."
            ),
            "has_data": "False if no pupil has sent a metric in the last hour.",
            "last_metric_at": "When the latest metric was received. Null if there was none in the last hour.",
            "pause": "Set while interruptions are paused.",
        },
    ),
    "ClassroomMetrics": (
        "A class's totals and rates over a period. A rate with nothing to count is null.",
        {
            "app_name": "The app that you asked for, or null for all.",
            "total_students": "The number of pupils enrolled now.",
            "active_students": "The number of pupils who sent a metric in the period.",
            "struggling_student_count": (
                "The number of pupils with an open alert now, other than `recovered`, whatever the period."
            ),
            "counts": (
                "Totals by metric type. Each `answer`, `hint`, `rating`, `completion`, `focus`, `blur` and "
                "`navigation` counts once. The values of other types are summed."
            ),
            "error_rate": "Wrong answers as a share of all answers, from 0 to 1.",
            "correction_share": "Backspaces as a share of key presses plus backspaces, from 0 to 1.",
            "completion_rate": "Completions per active pupil per minute.",
            "average_hesitation_s": "The mean length of a hesitation, in seconds.",
            "average_satisfaction_rating": "The mean of the ratings given in the period, from 1 to 5.",
        },
    ),
    "ClassWhy": (
        "The explanations for one class.",
        {
            "rows_since": "The time from which the pupil's metrics were replayed.",
            "rows": "The number of metrics replayed.",
            "resting": "What held back interruptions at that time: `paused`, `quiet_hours` or `snoozed`.",
            "not_known": (
                "What could not be reconstructed. `pauses`: past pauses of the class are not stored. "
                "`profile`: the settings of that time are uncertain. `late_rows`: some of the pupil's earlier "
                "metrics arrived only later. `ignored_rows`: some arrived too late to raise a signal. "
                "`unordered_rows`: some answers, errors, hints or completions arrived after later ones. "
                "`classless_rows`: some arrived while the pupil was in no class. `earlier_rows`: the pupil "
                "had too many metrics to read them all. `classmates_rows`: some or all of the classmates' metrics "
                "were left out, because they were too many or too slow to replay. `deleted_rows`: the metrics are no longer retained."
            ),
        },
    ),
    "Effect": (
        (
            "A measure before and after help, as shares from 0 to 1. A change does not prove that the "
            "help caused it."
        ),
        {
            "verdict": "`better`, `worse`, `unclear` or `insufficient_data`.",
            "before": "The measure before the help. Null if there was nothing to count.",
            "before_n": "The number of observations behind `before`.",
            "before_low": "The lower end of the 95% interval of `before`.",
            "before_high": "The upper end of the 95% interval of `before`.",
            "after": "The measure after the help. Null if there was nothing to count.",
            "after_n": "The number of observations behind `after`.",
            "after_low": "The lower end of the 95% interval of `after`.",
            "after_high": "The upper end of the 95% interval of `after`.",
            "window_s": "The length of each of the two periods, in seconds.",
            "measure": "`right_answers`, `working` or `uncorrected_typing`. More is better for each.",
            "compared": (
                "The change compared with similar moments without help: `more_than_without_help`, "
                "`like_without_help`, `less_than_without_help` or `insufficient_data`."
            ),
            "unhelped_before": "The measure before the moments without help.",
            "unhelped_after": "The measure after the moments without help.",
            "unhelped_episodes": "The number of moments without help that were compared.",
            "unhelped_among": "Where those moments come from: `class` or `school`. Empty if there are too few.",
        },
    ),
    "Episode": (
        "A frustration event on a pupil's timeline.",
        {
            "event_type": "The signal family, such as `accuracy` or `pause`.",
            "severity": "`low`, `medium`, `high` or `critical`.",
            "reason": "What was observed, in words.",
            "ended_at": "When the episode ended or was resolved. Null while it is open.",
            "details": "The evidence.",
        },
    ),
    "Freshness": (
        "How recent a class's data is.",
        {
            "state": (
                "`live` if a metric arrived in the last minute, `late` if in the last hour, otherwise `none`."
            ),
            "last_metric_at": "When the latest metric was received.",
            "delay_s": "Today's 95th percentile of the seconds from receiving a metric to raising its alert.",
        },
    ),
    "Help": (
        "An intervention on a pupil's timeline.",
        {
            "kind": "The kind of help, such as `talked` or `explained`.",
            "at": "When the help was recorded.",
            "by": "The teacher's name.",
            "effect": "Null until it is measured.",
        },
    ),
    "LiveClass": (
        "The state of a class at one moment.",
        {
            "at": "The time of this state.",
            "cursor": "The class's latest `seq`. Pass it as `after` to the class's WebSocket.",
            "signals": (
                "The open alerts that are not snoozed: help requests, then alerts about the whole "
                "class, then the others by severity."
            ),
            "snoozed": "The open alerts that are snoozed.",
            "present": "How many pupils have an active app in front of them, with or without a signal.",
            "seats": "The seat map, row by row from the front.",
            "working": "The pupils without a signal, starting with whoever has gone longest without help.",
            "elsewhere": "The pupils whose current activity counts in another of their classes.",
            "lesson_until": "When the lesson in progress ends. Null if there is none.",
            "pause": "Set while interruptions are paused.",
        },
    ),
    "Mark": (
        "One mark on an activity strip.",
        {
            "kind": "`right`, `wrong`, `hint`, `pause` or `corrections`.",
            "at_s": "Seconds before the end of the strip.",
            "size": (
                "The length of a pause in seconds, or the share of corrections from 0 to 1. Otherwise 0."
            ),
        },
    ),
    "Pause": (
        "A period in which a class's interruptions are held back.",
        {
            "until": "When it ends, or null if quiet hours cover the whole week.",
            "why": "`paused` (by a teacher) or `quiet_hours`.",
        },
    ),
    "Pupil": (
        "A pupil.",
        {
            "student_id": "The pupil's pseudonym.",
            "name": "The pupil's name, or the pseudonym if there is none or your key may not see it.",
            "short_name": "The first name and last initial, such as `Ada B.` In a script without capitals, the whole name.",
            "seat": "The pupil's place on the seat map, such as `A1`, or empty.",
        },
    ),
    "Rating": (
        "A rating on a pupil's timeline.",
        {
            "rating": "From 1 (worst) to 5 (best).",
            "at": "When the rating was given.",
        },
    ),
    "RatingsSummary": (
        "The mean and distribution of ratings.",
        {
            "app_name": "The app that you asked for, or null for all.",
            "average": "The mean rating, from 1 to 5. Null if there are no ratings.",
            "counts": "The number of ratings for each value from 1 to 5.",
            "with_feedback": "The number of ratings with a comment.",
        },
    ),
    "Recorded": (
        "The alert that was actually stored.",
        {
            "raised_at": "When it was stored. For a `delayed` signal, that is after the time that is explained.",
            "interrupted": "Whether it had interrupted the teacher by that time.",
            "held_back": "Why it did not interrupt, or empty.",
            "closed_as": "`resolved` or `dismissed` if it was closed so by that time, otherwise empty.",
        },
    ),
    "Seat": (
        "A place on the seat map.",
        {
            "place": "The column and row, such as `A1`.",
            "state": (
                "`help` (asked for help), `helping` (a teacher is on the way), `needs` (a high or "
                "critical signal), `warn` (a lesser signal), `snoozed` (only snoozed signals), "
                "`working`, `away` (the app is not in front), `silent` (no data for five minutes) or "
                "`empty`."
            ),
            "since": "When this state began. Null for `snoozed`, `working`, `silent` and `empty`.",
            "words": "The state as the portal words it.",
        },
    ),
    "Signal": (
        "An alert as the live page shows it.",
        {
            "seq": "The class's sequence number for the latest change to this alert.",
            "kind": (
                "`help` for a help request, `class` for an alert about the whole class, otherwise `student`."
            ),
            "state": "The alert's state: `new`, `acknowledged` or `helping` while it is open.",
            "severity": "The episode's severity: `low`, `medium`, `high` or `critical`.",
            "alert_severity": "The alert's severity: `info`, `warning` or `critical`.",
            "family": "The signal family, such as `accuracy` or `pause`.",
            "pupil": "Null if the alert is about the whole class.",
            "reason": "What was observed, in words.",
            "evidence": "The evidence in words, or empty.",
            "details": "The evidence as data.",
            "detected_at": "When the behaviour began, by the metrics' timestamps.",
            "since": "The same as `detected_at`, unless the pupil has asked for help again since.",
            "interrupts": "True if the alert interrupts the teacher, false if it only appears in the list.",
            "helpers": "The names of the teachers who are on their way.",
            "helper_id": "The user id of the teacher who is on their way.",
            "undo_until": (
                "Ten seconds after the latest of the alert's first acknowledgement, `helping_since` and "
                "`closed_at`, or null. Other actions, such as a snooze, can be undone but do not change it."
            ),
            "event_id": "The frustration event behind the alert, or null.",
            "strip": "The pupil's recent activity.",
        },
    ),
    "Strip": (
        "A pupil's activity in the last ten minutes, as marks on a time line.",
        {
            "usual_low": "The lower end of the pupil's usual share of corrections, if known.",
            "usual_high": "The upper end of the pupil's usual share of corrections, if known.",
            "words": "A text alternative to the strip.",
        },
    ),
    "Struggling": (
        "A pupil with open alerts in one app.",
        {
            "severity": "The highest severity among them: `low`, `medium`, `high` or `critical`.",
            "reasons": "What was observed, in words, for each alert.",
            "since": "When the earliest of them began.",
            "suggested_help": "What a teacher might try first: `guidance` or `encouragement`.",
        },
    ),
    "StudentPage": (
        "A pupil's activity, episodes, interventions and ratings over a period.",
        {
            "classroom_ids": "The pupil's current classes that your key may see.",
            "signals": "The pupil's alerts that are open now, whatever the period.",
            "episodes": "Up to 500 of the latest episodes, oldest first.",
            "interventions": "Up to 500 interventions, newest first.",
            "bucket_s": "The length of each bucket, in seconds.",
            "buckets": "Totals per time bucket, oldest first. Empty buckets are omitted.",
            "ratings": "Up to 500 ratings, newest first.",
            "last_seen": (
                "When the pupil's latest metric was received. Null if there was none in the last "
                "seven days or since `since`."
            ),
            "late_count": "The number of metrics marked `late` in `buckets`.",
        },
    ),
    "StudentWhy": (
        "Why a teacher was or was not alerted about a pupil, for each class.",
        {
            "at": "The time that is explained.",
            "classes": "Empty if the pupil was in no class that you may see. Without a class, nothing is detected.",
        },
    ),
    "Tally": (
        "The number of pupils in each state. Each pupil is counted once.",
        {
            "needs_now": "Pupils with a high or critical signal.",
            "asked_for_help": "Pupils with a help request that no teacher is on the way to.",
            "rising": "Pupils with a low or medium signal.",
            "being_helped": "Pupils to whom a teacher is on the way.",
            "snoozed": "Pupils whose signals are all snoozed.",
            "working": "Active pupils without a signal.",
            "away": "Pupils whose app has not been in front for over 30 seconds.",
            "silent": "Pupils with no data for five minutes, or whose latest metric counts in another class.",
        },
    ),
    "Why": (
        "The state of one signal family, or of one rule that raised nothing.",
        {
            "status": (
                "`interrupted`: an alert had interrupted the teacher. `listed`: an alert waited in "
                "the list. `delayed`: the episode was in progress, but its alert was stored only later. "
                "`held`: the signal had not lasted long enough. `cooldown`: it came too "
                "soon after one of its kind. `closing`: the episode was about to end. `elsewhere`: "
                "the pupil was in another class's lesson. `lull`: most of the class had stopped too. "
                "`below`: the rule was below its threshold. `off`: the rule is on by default, but "
                "was turned off here. `gone`: the pupil counted as gone. "
                "`unknown`: nothing from those two hours counts in this class."
            ),
            "family": "The signal family, such as `accuracy` or `pause`.",
            "detector": "The detection rule.",
            "held_back": (
                "Why a `listed` alert did not interrupt: `budget`, `quiet_hours`, `snoozed`, "
                "`paused`, `class_card`, `dismissed`, `already_told` (a teacher had just helped), "
                "`info` or `comparison`."
            ),
            "since": "When this state began, if known.",
            "until": "When a `held`, `cooldown`, `closing` or `lull` state was due to end.",
            "reason": "What was observed, in words.",
            "numbers": "What the rule measured. Compare it with `thresholds`.",
            "thresholds": "The values at which the rule raises a signal.",
            "recorded": "The stored alert. If null, the explanation comes from the replay alone.",
            "is_last_wording": (
                "Whether `reason` is the stored alert's last wording, which may describe a later moment. "
                "That is so if the replay does not reproduce the alert."
            ),
        },
    ),
    "Working": (
        "A pupil without a signal.",
        {
            "state": "`working`, `away` (the app is not in front) or `silent` (no data for five minutes).",
            "last_seen": (
                "When the pupil's latest metric was received. Null if there was none in the last hour, or if "
                "it counts in another class."
            ),
            "last_helped": "When help was last recorded for the pupil in this class, or null.",
        },
    ),
}
"""For each dataclass name: its description, and help texts for fields that are not self-explanatory."""
