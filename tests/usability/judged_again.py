"""A script that prints the episodes that the workers stored next to those recomputed from the metrics.

Run it in the environment of a running system. The output is JSON.
"""

import datetime as dt
import json
import sys
import uuid

import django


def stored_episodes(
    classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime
) -> dict[str, list[object]]:
    """Return the student, type and onset of each stored episode that began between `since` and `until`.

    An episode that ended before `until` also has its severity and end time.
    """
    from usability.models import FrustrationEvent

    found = FrustrationEvent.objects.filter(
        classroom=classroom_id, detected_at__gte=since, detected_at__lt=until
    )
    return {
        str(event.pk): [
            event.student_id,
            event.event_type,
            event.detected_at.isoformat(),
            *(
                [event.severity, event.ended_at.isoformat()]
                if event.ended_at and event.ended_at < until
                else []
            ),
        ]
        for event in found
    }


def recomputed_episodes(
    classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime
) -> dict[str, list[object]]:
    """Recompute the episodes from the stored metrics in one pass, in the format of `stored_episodes`."""
    from usability.detection import classroom as room_fold
    from usability.ingest.rows import rows_of_class
    from usability.ingest.stream import observation_of
    from usability.policies import from_ms, room_policies, to_ms

    policy = room_policies([classroom_id], until)[classroom_id]
    rows = rows_of_class(
        classroom_id,
        policy.roster,
        since=since,
        until=until + dt.timedelta(minutes=5),
        late=policy.late,
        limit=10_000_000,
    )
    _, decided = room_fold.rebuild(
        str(classroom_id),
        [observation_of(row) for row in rows],
        now_ms=to_ms(dt.datetime.now(tz=dt.UTC)) - 1_000,
        roster=policy.roster,
        profile=policy.profile,
        app_profiles=policy.app_profiles,
        controls=policy.controls,
    )
    episode_decisions = (
        room_fold.EpisodeOpened,
        room_fold.EpisodeUpdated,
        room_fold.EpisodeEscalated,
        room_fold.EpisodeClosed,
    )
    last = {one.episode.id: one.episode for one in decided if isinstance(one, episode_decisions)}
    return {
        str(uuid.UUID(key)): [
            episode.student_id,
            str(episode.family),
            from_ms(episode.onset_ms).isoformat(),
            *(
                [str(episode.severity), from_ms(episode.closed_ms).isoformat()]
                if episode.closed_ms and episode.closed_ms < to_ms(until)
                else []
            ),
        ]
        for key, episode in last.items()
        if to_ms(since) <= episode.onset_ms < to_ms(until)
    }


def main(classroom: str, since: str, until: str) -> None:
    """Print both sets of episodes for a class and a time range given in RFC 3339."""
    django.setup()
    stretch = (uuid.UUID(classroom), dt.datetime.fromisoformat(since), dt.datetime.fromisoformat(until))
    sys.stdout.write(
        json.dumps({"written": stored_episodes(*stretch), "judged": recomputed_episodes(*stretch)})
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
