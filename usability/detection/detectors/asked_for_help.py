"""asked_for_help: the student pressed the help button.

Rule: a `help_request` of 1 raises the signal at once, without the reordering delay or a hold, and one of 0
withdraws it. It is also cleared by a completion that has not failed, by `right` (3) right answers in a row,
or after `expire_s` (900 s). After a request from gaia.js, progress counts only from `TRANSIT_MS` (5 s) on.
Source: students want to ask without losing face, and teachers want to know at once (Holstein, McLaren, Aleven
2019). Only the teacher sees the request.
"""

from typing import Annotated

import msgspec

from usability.detection.detector import NOTHING, Detector, Params, is_failed_completion
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Signal, Strength, with_evidence_id
from usability.detection.words import on_item, say

# gaia.js sends a request ahead of earlier batches, and each is dated too late by its time on the way. Work from before
# the request can therefore seem to follow it.
TRANSIT_MS = 5000


class AskedForHelpParams(Params, frozen=True, kw_only=True):
    right: Annotated[int, msgspec.Meta(ge=1, le=10)] = 3
    expire_s: Annotated[int, msgspec.Meta(ge=60, le=7200)] = 900


class AskedForHelpState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    since_ms: int = 0  # 0 if no request is open
    last_ms: int = 0
    requests: int = 0
    right: int = 0
    ids: tuple[str, ...] = ()
    item: str = ""
    progress_after_ms: int = 0


class AskedForHelp(Detector[AskedForHelpState, AskedForHelpParams]):
    name = "asked_for_help"
    version = 3
    family = SignalFamily.HELP
    listens = frozenset({MetricType.HELP_REQUEST, MetricType.ANSWER, MetricType.COMPLETION})
    at_once = frozenset({MetricType.HELP_REQUEST})
    State = AskedForHelpState
    Params = AskedForHelpParams

    def advance(
        self, state: AskedForHelpState, observation: Observation, params: AskedForHelpParams
    ) -> tuple[AskedForHelpState, tuple[Signal, ...]]:
        if observation.metric_type == MetricType.HELP_REQUEST:
            if observation.value > 0:
                return self._asked(state, observation, params)
            # A request skips the page's queue, so the withdrawal of an earlier request can arrive after it.
            return (state, NOTHING) if observation.at_ms < state.last_ms else self._ended(state, observation)
        # Requests skip the reordering delay, so an answer folded later may predate the request and must not
        # clear it.
        if not state.since_ms or observation.at_ms <= state.progress_after_ms:
            return state, NOTHING
        if is_failed_completion(observation):
            return state, NOTHING
        if observation.metric_type == MetricType.COMPLETION:
            return self._ended(state, observation)
        right = state.right + 1 if observation.correct else 0
        if right >= params.right:
            return self._ended(state, observation)
        return msgspec.structs.replace(state, right=right), NOTHING

    def due_ms(self, state: AskedForHelpState, params: AskedForHelpParams) -> int | None:
        return state.last_ms + params.expire_s * 1000 if state.since_ms else None

    def on_time(
        self, state: AskedForHelpState, now_ms: int, params: AskedForHelpParams
    ) -> tuple[AskedForHelpState, tuple[Signal, ...]]:
        due = self.due_ms(state, params)
        return (
            (AskedForHelpState(), (self.cleared(due),))
            if due is not None and due <= now_ms
            else (state, NOTHING)
        )

    def _ended(
        self, state: AskedForHelpState, observation: Observation
    ) -> tuple[AskedForHelpState, tuple[Signal, ...]]:
        return AskedForHelpState(), (self.cleared(observation.at_ms),) if state.since_ms else NOTHING

    def _asked(
        self, state: AskedForHelpState, observation: Observation, params: AskedForHelpParams
    ) -> tuple[AskedForHelpState, tuple[Signal, ...]]:
        is_latest = observation.at_ms >= state.last_ms
        after = AskedForHelpState(
            since_ms=min(state.since_ms or observation.at_ms, observation.at_ms),
            last_ms=max(state.last_ms, observation.at_ms),
            requests=state.requests + 1,
            ids=with_evidence_id(state.ids, observation.id),
            item=observation.item if is_latest else state.item,
            progress_after_ms=max(
                state.progress_after_ms, observation.at_ms + (TRANSIT_MS if observation.sdk else 0)
            ),
        )
        template = "Asked for help{on_item}"
        if after.requests > 1:
            template = "Asked for help {times} times" + (", last{on_item}" if after.item else "")
        signal = self.raised(
            at_ms=observation.at_ms,
            since_ms=after.since_ms,
            strength=Strength.STRONG,
            reason=say(
                "asked_for_help",
                template,
                on_item=on_item(after.item),
                times=after.requests,
                item=after.item,
            ),
            evidence=Evidence(
                numbers={"requests": after.requests},
                thresholds={"requests": 1},
                observations=after.ids,
            ),
            item=after.item,
            skill=observation.skill if observation.item == after.item else "",
        )
        return after, (signal,)


DETECTOR = AskedForHelp()
